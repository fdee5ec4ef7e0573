package main

import (
	"strings"

	mqtt "github.com/eclipse/paho.mqtt.golang"
)

type v3Client struct {
	mqtt.Client
	id string
}

func connectV3(id, address string) client {
	options := mqtt.NewClientOptions().AddBroker(address).SetClientID(id).SetCleanSession(false)
	options.SetOnConnectHandler(func(mqtt.Client) { report(id, "connected") })
	options.SetConnectionLostHandler(func(_ mqtt.Client, err error) { report(id, "error", err) })
	options.SetDefaultPublishHandler(func(_ mqtt.Client, message mqtt.Message) {
		report(id, "received", string(message.Payload()))
	})
	c := v3Client{mqtt.NewClient(options), id}
	check(wait(c.Connect()))
	return c
}

func (c v3Client) subscribe(topic string, qos byte) error {
	var handler mqtt.MessageHandler
	if strings.HasPrefix(topic, "$history/") {
		handler = func(_ mqtt.Client, message mqtt.Message) { report(c.id, "matched", string(message.Payload())) }
	}
	return wait(c.Subscribe(topic, qos, handler))
}

func (c v3Client) publish(topic string, qos byte, payload string) error {
	return wait(c.Publish(topic, qos, false, payload))
}

func wait(token mqtt.Token) error {
	token.Wait()
	return token.Error()
}
