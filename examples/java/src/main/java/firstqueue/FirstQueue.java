package firstqueue;

import com.rabbitmq.client.MessageProperties;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.core.QueueBuilder;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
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

    /** Returns when the broker has stored the message. */
    private static void send(RabbitTemplate template, String body) {
        var properties = MessageProperties.PERSISTENT_TEXT_PLAIN;
        template.execute(channel -> {
            // A mandatory message that no queue takes is returned, and then confirmed all the same.
            var isReturned = new AtomicBoolean();
            var listener = channel.addReturnListener(returned -> isReturned.set(true));
            channel.basicPublish("", "hello", true, properties, body.getBytes(StandardCharsets.UTF_8));
            channel.waitForConfirmsOrDie(30_000); // throws after a nack or a timeout
            channel.removeReturnListener(listener);
            if (isReturned.get()) {
                throw new IllegalStateException("no queue has taken " + body);
            }
            return null;
        });
    }

    /** Spring acknowledges the message when this method returns, and requeues it after an exception. */
    @RabbitListener(queues = "hello")
    void receive(String body) {
        System.out.println("received " + body);
        missing.countDown();
    }
}
