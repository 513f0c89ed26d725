import io.micronaut.runtime.Micronaut;

/** An application that registers at Consul, and serves only the management endpoints. Arguments are its settings. */
public class MicronautApplication {
    public static void main(String[] arguments) {
        Micronaut.build(arguments).deduceEnvironment(false).deduceCloudEnvironment(false).banner(false).start();
    }
}
