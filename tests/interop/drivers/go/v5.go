package main

import (
	"context"
	"net/url"

	"github.com/eclipse/paho.golang/autopaho"
	"github.com/eclipse/paho.golang/paho"
)

type v5Client struct{ *autopaho.ConnectionManager }

func connectV5(id, address string) client {
	server, err := url.Parse(address)
	check(err)
	onError := func(err error) { report(id, "error", err) }
	onMessage := func(message paho.PublishReceived) (bool, error) {
		report(id, "received", string(message.Packet.Payload))
		return true, nil
	}
	manager, err := autopaho.NewConnection(context.Background(), autopaho.ClientConfig{
		ServerUrls:            []*url.URL{server},
		SessionExpiryInterval: 3600,
		OnConnectionUp:        func(*autopaho.ConnectionManager, *paho.Connack) { report(id, "connected") },
		OnConnectError:        onError,
		ClientConfig: paho.ClientConfig{
			ClientID:           id,
			OnPublishReceived:  []func(paho.PublishReceived) (bool, error){onMessage},
			OnClientError:      onError,
			OnServerDisconnect: func(packet *paho.Disconnect) { report(id, "error", "DISCONNECT", packet.ReasonCode) },
		},
	})
	check(err)
	return v5Client{manager}
}

func (c v5Client) subscribe(topic string, qos byte) error {
	filters := []paho.SubscribeOptions{{Topic: topic, QoS: qos}}
	_, err := c.Subscribe(context.Background(), &paho.Subscribe{Subscriptions: filters})
	return err
}

func (c v5Client) publish(topic string, qos byte, payload string) error {
	_, err := c.Publish(context.Background(), &paho.Publish{Topic: topic, QoS: qos, Payload: []byte(payload)})
	return err
}
