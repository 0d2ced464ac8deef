package delay;

import java.util.Locale;
import java.util.concurrent.CountDownLatch;
import org.springframework.amqp.rabbit.annotation.Exchange;
import org.springframework.amqp.rabbit.annotation.Queue;
import org.springframework.amqp.rabbit.annotation.QueueBinding;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.boot.ApplicationRunner;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;

/** Sends three messages with different delays, the longest first, and prints them as they arrive. */
@SpringBootApplication
public class Delay {
    private final CountDownLatch missing = new CountDownLatch(3);
    private volatile long startNs;

    public static void main(String[] arguments) {
        SpringApplication.run(Delay.class, arguments).close();
    }

    @Bean
    ApplicationRunner brew(RabbitTemplate template) {
        return arguments -> {
            startNs = System.nanoTime();
            send(template, "black", 3000);
            send(template, "green", 1000);
            send(template, "white", 2000);
            missing.await();
        };
    }

    private static void send(RabbitTemplate template, String tea, long delayMs) {
        template.convertAndSend("kettle", "", tea, message -> {
            message.getMessageProperties().setHeader("x-delay", delayMs);
            return message;
        });
    }

    /** The exchange keeps each message for its delay, then routes it like a fanout exchange. */
    @RabbitListener(bindings = @QueueBinding(
            exchange = @Exchange(name = "kettle", type = "fanout", delayed = "true"),
            value = @Queue("tea")))
    void receive(String tea) {
        System.out.printf(Locale.ROOT, "%.1f s: %s%n", (System.nanoTime() - startNs) / 1e9, tea);
        missing.countDown();
    }
}
