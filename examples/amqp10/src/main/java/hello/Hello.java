package hello;

import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.springframework.amqp.client.AmqpClient;
import org.springframework.amqp.client.annotation.AmqpListener;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;

/** Sends and receives three messages over AMQP 1.0. */
@SpringBootApplication
public class Hello {
    private final CountDownLatch missing = new CountDownLatch(3);

    public static void main(String[] arguments) {
        SpringApplication.run(Hello.class, arguments).close();
    }

    @AmqpListener(addresses = "/queues/greetings")
    void receive(String text) {
        System.out.println("received " + text);
        missing.countDown();
    }

    @Bean
    ApplicationRunner send(AmqpClient client) {
        return arguments -> {
            for (int number = 1; number <= 3; number++) {
                // The future is complete when the broker has accepted or refused the message.
                if (!client.to("/queues/greetings").body("message " + number).send().get(30, TimeUnit.SECONDS)) {
                    throw new IllegalStateException("the broker has not stored message " + number);
                }
            }
            if (!missing.await(30, TimeUnit.SECONDS)) {
                throw new TimeoutException("not all messages have arrived in 30 seconds");
            }
        };
    }
}
