package firstqueue;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.connection.CorrelationData;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;

/** Sends three messages to the queue "hello" and receives them. */
@SpringBootApplication
public class FirstQueue {
    private final CountDownLatch missing = new CountDownLatch(3);

    public static void main(String[] arguments) {
        SpringApplication.run(FirstQueue.class, arguments).close();
    }

    /** Spring creates the queue unless it exists. Durable: it is still there after a restart of the broker. */
    @Bean
    Queue hello() {
        return QueueBuilder.durable("hello").build();
    }

    @Bean
    ApplicationRunner greet(RabbitTemplate template) {
        return arguments -> {
            for (int number = 1; number <= 3; number++) {
                send(template, "message " + number);
                System.out.println("sent message " + number);
            }
            if (!missing.await(30, TimeUnit.SECONDS)) {
                throw new TimeoutException("not all messages have arrived in 30 seconds");
            }
        };
    }

    /** Returns when the broker has stored the message, which is persistent by default. */
    private static void send(RabbitTemplate template, String body) throws Exception {
        var sent = new CorrelationData();
        template.convertAndSend("", "hello", body, sent);
        // A message that no queue takes is returned, and then confirmed all the same.
        if (!sent.getFuture().get(30, TimeUnit.SECONDS).ack() || sent.getReturned() != null) {
            throw new IllegalStateException("the broker has not stored " + body);
        }
    }

    /** Spring acknowledges the message when this method returns, and requeues it after an exception. */
    @RabbitListener(queues = "hello")
    void receive(String body) {
        System.out.println("received " + body);
        missing.countDown();
    }
}
