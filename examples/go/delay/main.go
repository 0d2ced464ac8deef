// Sends three messages with different delays, the longest first, and prints them as they arrive.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

const timeout = 30 * time.Second

func main() {
	connection, err := amqp.Dial(cmp.Or(os.Getenv("AMQP_URL"), "amqp://127.0.0.1:5672"))
	check(err)
	defer connection.Close()
	channel, err := connection.Channel()
	check(err)
	check(channel.Confirm(false))
	returns := channel.NotifyReturn(make(chan amqp.Return, 1))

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
		publish(channel, returns, "kettle", "", message)
	}
	start := time.Now()
	send("black", 3000)
	send("green", 1000)
	send("white", 2000)

	deliveries, err := channel.Consume("tea", "", false, false, false, false, nil)
	check(err)
	for range 3 {
		delivery := receive(deliveries)
		fmt.Printf("%.1f s: %s\n", time.Since(start).Seconds(), delivery.Body)
		check(delivery.Ack(false))
	}
}

// publish returns when the broker has stored the message.
func publish(channel *amqp.Channel, returns <-chan amqp.Return, exchange, key string, message amqp.Publishing) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	const mandatory = true
	confirm, err := channel.PublishWithDeferredConfirmWithContext(ctx, exchange, key, mandatory, false, message)
	check(err)
	isAck, err := confirm.WaitContext(ctx)
	check(err)
	// A mandatory message that no queue takes is returned, and then confirmed all the same.
	if !isAck || len(returns) > 0 {
		log.Fatalf("the broker has not stored %s", message.Body)
	}
}

func receive(deliveries <-chan amqp.Delivery) amqp.Delivery {
	select {
	case delivery, isOpen := <-deliveries:
		if !isOpen {
			log.Fatal("the consumer or its connection has ended")
		}
		return delivery
	case <-time.After(timeout):
		panic("no message has arrived in time")
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
