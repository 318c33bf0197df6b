import java.util.Map;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.AlterConfigPolicy;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** A Kafka plugin that limits topics named "managed.*" as managed Kafka services do. */
public class ManagedPolicy implements CreateTopicPolicy, AlterConfigPolicy {
    @Override
    public void validate(CreateTopicPolicy.RequestMetadata request) {
        validate(request.topic(), request.configs());
    }

    @Override
    public void validate(AlterConfigPolicy.RequestMetadata request) {
        validate(request.resource().name(), request.configs());
    }

    private static void validate(String topic, Map<String, String> settings) {
        if (!topic.startsWith("managed.")) {
            return;
        }
        settings.forEach((name, value) -> {
            boolean isAllowed = switch (name) {
                case "max.message.bytes" -> Long.parseLong(value) <= 8 << 20;
                case "segment.bytes" -> Long.parseLong(value) >= 50 << 20;
                case "segment.ms", "min.insync.replicas", "flush.messages" -> false;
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
