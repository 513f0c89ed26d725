import com.google.common.net.HostAndPort;
import org.kiwiproject.consul.Consul;
import org.kiwiproject.consul.cache.ServiceHealthCache;
import org.kiwiproject.consul.option.Options;

/** Prints the ids of a service's passing instances whenever they change. Arguments: HOST:PORT SERVICE. */
public class Follower {
    public static void main(String[] arguments) throws InterruptedException {
        Consul consul = Consul.builder().withHostAndPort(HostAndPort.fromString(arguments[0])).build();
        ServiceHealthCache cache =
            ServiceHealthCache.newCache(consul.healthClient(), arguments[1], true, 5, Options.BLANK_QUERY_OPTIONS);
        cache.addListener(found -> System.out.println(
            "instances: " + found.values().stream().map(each -> each.getService().getId()).sorted().toList()));
        cache.start();
        System.out.println("nodes: " + consul.catalogClient().getNodes().getResponse().size());
        Thread.sleep(600_000);
    }
}
