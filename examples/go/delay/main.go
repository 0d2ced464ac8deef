// Sends three messages with different delays, the longest first, and prints them as they arrive.
package main

import (
	"cmp"
	"fmt"
	"log"
	"os"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

func main() {
	connection, err := amqp.Dial(cmp.Or(os.Getenv("AMQP_URL"), "amqp://127.0.0.1:5672"))
	check(err)
	defer connection.Close()
	channel, err := connection.Channel()
	check(err)

	// This exchange keeps each message for the time in its header x-delay, then routes it like a fanout exchange.
	const durable = true
	arguments := amqp.Table{"x-delayed-type": "fanout"}
	check(channel.ExchangeDeclare("kettle", "x-delayed-message", durable, false, false, false, arguments))
	_, err = channel.QueueDeclare("tea", durable, false, false, false, nil)
	check(err)
	check(channel.QueueBind("tea", "", "kettle", false, nil))

	send := func(tea string, delayMs int) {
		headers := amqp.Table{"x-delay": delayMs}
		message := amqp.Publishing{DeliveryMode: amqp.Persistent, Headers: headers, Body: []byte(tea)}
		check(channel.Publish("kettle", "", false, false, message))
	}
	start := time.Now()
	send("black", 3000)
	send("green", 1000)
	send("white", 2000)

	deliveries, err := channel.Consume("tea", "", false, false, false, false, nil)
	check(err)
	for range 3 {
		delivery := <-deliveries
		fmt.Printf("%.1f s: %s\n", time.Since(start).Seconds(), delivery.Body)
		check(delivery.Ack(false))
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
