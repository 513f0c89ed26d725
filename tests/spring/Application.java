import java.util.List;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.SpringBootConfiguration;
import org.springframework.boot.actuate.health.Health;
import org.springframework.boot.actuate.health.HealthIndicator;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.client.loadbalancer.LoadBalancerClient;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PutMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** An application that registers with whichever discovery client is on its class path. */
@SpringBootConfiguration
@EnableAutoConfiguration
@RestController
public class Application {
    private final DiscoveryClient discovery;
    private final LoadBalancerClient balancer;
    private final RestTemplate http = new RestTemplate();
    private final String port;
    private volatile String health = "UP";

    Application(DiscoveryClient discovery, LoadBalancerClient balancer, @Value("${server.port}") String port) {
        this.discovery = discovery;
        this.balancer = balancer;
        this.port = port;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Application.class, arguments);
    }

    /** Tells which replica was reached. */
    @GetMapping("/")
    String port() {
        return port;
    }

    /** The URLs at which this application would call a service. */
    @GetMapping("/instances/{service}")
    List<String> instances(@PathVariable("service") String service) {
        return discovery.getInstances(service).stream().map(instance -> instance.getUri().toString()).sorted().toList();
    }

    /** Calls a service once through Spring Cloud LoadBalancer, without a retry, and returns its response. */
    @GetMapping("/call/{service}")
    String call(@PathVariable("service") String service) {
        return http.getForObject(balancer.choose(service).getUri().resolve("/"), String.class);
    }

    /** Sets what /actuator/health reports: UP, DOWN or OUT_OF_SERVICE. */
    @PutMapping("/health/{status}")
    void setHealth(@PathVariable("status") String status) {
        health = status;
    }

    @Bean
    HealthIndicator switchable() {
        // Spring Cloud Consul compares the status with Status.UP by identity before it reports to a TTL check.
        return () -> (health.equals("UP") ? Health.up() : Health.status(health)).build();
    }
}
