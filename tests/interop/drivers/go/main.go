// Driver runs MQTT clients for the tests. operations/libraries/driver.rs describes its commands and events.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
)

// A client has a persistent session and reconnects automatically. Its methods block until they have a result.
type client interface {
	subscribe(topic string, qos byte) error
	publish(topic string, qos byte, payload string) error
}

var libraries = map[string]func(id, address string) client{
	"paho.mqtt.golang": connectV3,
	"paho.golang":      connectV5,
}

func main() {
	clients := map[string]client{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		words := strings.Fields(input.Text())
		id, command, args := words[0], words[1], words[2:]
		switch command {
		case "connect":
			clients[id] = libraries[args[0]](id, args[1])
		case "subscribe":
			check(clients[id].subscribe(args[0], parseQoS(args[1])))
			report(id, "subscribed")
		case "publish":
			go publish(id, clients[id], args[0], parseQoS(args[1]), args[2])
		default:
			log.Fatalf("unknown command %q", command)
		}
	}
}

func publish(id string, c client, topic string, qos byte, payload string) {
	if err := c.publish(topic, qos, payload); err != nil {
		report(id, "failed", payload, err)
	} else {
		report(id, "acknowledged", payload)
	}
}

func report(words ...any) {
	fmt.Println(words...)
}

func parseQoS(text string) byte {
	qos, err := strconv.ParseUint(text, 10, 2)
	check(err)
	return byte(qos)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
