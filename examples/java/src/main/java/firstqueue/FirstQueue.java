package firstqueue;

import java.util.concurrent.CountDownLatch;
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
    ApplicationRunner send(RabbitTemplate template) {
        return arguments -> {
            template.invoke(channel -> {
                for (int number = 1; number <= 3; number++) {
                    channel.convertAndSend("hello", "message " + number); // persistent by default
                    channel.waitForConfirmsOrDie(10_000); // the broker has stored the message
                    System.out.println("sent message " + number);
                }
                return null;
            });
            missing.await();
        };
    }

    /** Spring acknowledges the message when this method returns, and requeues it after an exception. */
    @RabbitListener(queues = "hello")
    void receive(String body) {
        System.out.println("received " + body);
        missing.countDown();
    }
}
