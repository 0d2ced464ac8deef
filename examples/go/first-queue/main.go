// Sends three messages to the queue "hello" and receives them.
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

	// Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
	const durable = true
	_, err = channel.QueueDeclare("hello", durable, false, false, false, nil)
	check(err)

	for number := 1; number <= 3; number++ {
		body := fmt.Sprintf("message %d", number)
		message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: []byte(body)}
		publish(channel, returns, "", "hello", message)
		fmt.Println("sent", body)
	}

	check(channel.Qos(10, 0, false)) // at most 10 unacknowledged messages at a time
	deliveries, err := channel.Consume("hello", "", false, false, false, false, nil)
	check(err)
	for range 3 {
		delivery := receive(deliveries)
		fmt.Printf("received %s\n", delivery.Body)
		check(delivery.Ack(false)) // done: the broker deletes the message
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
