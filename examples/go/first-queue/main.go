// Sends three messages to the queue "hello" and receives them.
package main

import (
	"cmp"
	"fmt"
	"log"
	"os"

	amqp "github.com/rabbitmq/amqp091-go"
)

func main() {
	connection, err := amqp.Dial(cmp.Or(os.Getenv("AMQP_URL"), "amqp://127.0.0.1:5672"))
	check(err)
	defer connection.Close()
	channel, err := connection.Channel()
	check(err)
	check(channel.Confirm(false))

	// Creates the queue unless it exists. Durable: it is still there after a restart of the broker.
	const durable = true
	_, err = channel.QueueDeclare("hello", durable, false, false, false, nil)
	check(err)

	for number := 1; number <= 3; number++ {
		body := fmt.Sprintf("message %d", number)
		message := amqp.Publishing{DeliveryMode: amqp.Persistent, Body: []byte(body)}
		confirm, err := channel.PublishWithDeferredConfirm("", "hello", false, false, message)
		check(err)
		if !confirm.Wait() {
			log.Fatalf("the broker has not stored %s", body)
		}
		fmt.Println("sent", body)
	}

	check(channel.Qos(10, 0, false)) // at most 10 unacknowledged messages at a time
	deliveries, err := channel.Consume("hello", "", false, false, false, false, nil)
	check(err)
	for range 3 {
		delivery := <-deliveries
		fmt.Printf("received %s\n", delivery.Body)
		check(delivery.Ack(false)) // done: the broker deletes the message
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
