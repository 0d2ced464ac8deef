package delay;

import com.rabbitmq.client.MessageProperties;
import java.nio.charset.StandardCharsets;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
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
            if (!missing.await(30, TimeUnit.SECONDS)) {
                throw new TimeoutException("not all messages have arrived in 30 seconds");
            }
        };
    }

    private static void send(RabbitTemplate template, String tea, long delayMs) {
        var properties = MessageProperties.PERSISTENT_TEXT_PLAIN.builder().headers(Map.of("x-delay", delayMs)).build();
        template.execute(channel -> {
            // A mandatory message that no queue takes is returned, and then confirmed all the same.
            var isReturned = new AtomicBoolean();
            var listener = channel.addReturnListener(returned -> isReturned.set(true));
            channel.basicPublish("kettle", "", true, properties, tea.getBytes(StandardCharsets.UTF_8));
            channel.waitForConfirmsOrDie(30_000); // throws after a nack or a timeout
            channel.removeReturnListener(listener);
            if (isReturned.get()) {
                throw new IllegalStateException("no queue has taken " + tea);
            }
            return null;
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
