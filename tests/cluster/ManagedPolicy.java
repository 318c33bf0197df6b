import java.util.Map;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** A Kafka plugin that limits topics named "managed.*" as managed Kafka services do. */
public class ManagedPolicy implements CreateTopicPolicy {
    @Override
    public void validate(RequestMetadata request) {
        if (!request.topic().startsWith("managed.")) {
            return;
        }
        request.configs().forEach((name, value) -> {
            boolean isAllowed = switch (name) {
                case "max.message.bytes" -> Long.parseLong(value) <= 8 << 20;
                case "segment.bytes" -> Long.parseLong(value) >= 50 << 20;
                case "segment.ms", "min.insync.replicas" -> false;
                default -> true;
            };
            if (!isAllowed) {
                throw new PolicyViolationException(name + " cannot be " + value);
            }
        });
    }

    @Override
    public void configure(Map<String, ?> settings) {}

    @Override
    public void close() {}
}
