package delay;

import java.util.Locale;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.springframework.amqp.rabbit.annotation.Exchange;
import org.springframework.amqp.rabbit.annotation.Queue;
import org.springframework.amqp.rabbit.annotation.QueueBinding;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbit.connection.CorrelationData;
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
            if (!missing.await(30, TimeUnit.SECONDS)) {
                throw new TimeoutException("not all messages have arrived in 30 seconds");
            }
        };
    }

    private static void send(RabbitTemplate template, String tea, long delayMs) throws Exception {
        var sent = new CorrelationData();
        template.convertAndSend("kettle", "", tea, message -> {
            message.getMessageProperties().setHeader("x-delay", delayMs);
            return message;
        }, sent);
        // A message that no queue takes is returned, and then confirmed all the same.
        if (!sent.getFuture().get(30, TimeUnit.SECONDS).ack() || sent.getReturned() != null) {
            throw new IllegalStateException("the broker has not stored " + tea);
        }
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
