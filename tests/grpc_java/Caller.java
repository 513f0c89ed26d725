import com.google.gson.Gson;
import com.google.protobuf.Empty;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoUtils;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import java.util.ArrayList;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;

/** Calls a gRPC target, with the arguments and output of tests/support/grpc_caller.py. */
public class Caller {
    /** Makes concurrent calls, and returns whether all have succeeded. */
    static boolean call(Channel channel, String method, int count) throws InterruptedException {
        var empty = Empty.getDefaultInstance();
        var descriptor = MethodDescriptor.newBuilder(ProtoUtils.marshaller(empty), ProtoUtils.marshaller(empty))
                .setType(MethodDescriptor.MethodType.UNARY)
                .setFullMethodName("Orders/" + method)
                .build();
        var options = CallOptions.DEFAULT.withDeadlineAfter(1, TimeUnit.MINUTES);
        var calls = new ArrayList<Future<Empty>>();
        for (int i = 0; i < count; i++) {
            calls.add(ClientCalls.futureUnaryCall(channel.newCall(descriptor, options), empty));
        }
        boolean succeeded = true;
        for (var each : calls) {
            try {
                each.get();
            } catch (ExecutionException error) {
                var status = Status.fromThrowable(error);
                System.out.printf("call failed: %s %d %s%n", method, status.getCode().value(), status.getDescription());
                succeeded = false;
            }
        }
        return succeeded;
    }

    @SuppressWarnings("unchecked")
    public static void main(String[] args) throws InterruptedException {
        var headers = new Metadata();
        headers.put(Metadata.Key.of("caller", Metadata.ASCII_STRING_MARSHALLER), args[1]);
        Map<String, ?> serviceConfig = new Gson().fromJson(args.length > 2 ? args[2] : "{}", Map.class);
        var channel = Grpc.newChannelBuilder(args[0], InsecureChannelCredentials.create())
                .intercept(MetadataUtils.newAttachHeadersInterceptor(headers))
                .defaultServiceConfig(serviceConfig)
                .build();
        for (int i = 3; i < args.length; i++) {
            var burst = args[i].split("=");
            call(channel, burst[0], Integer.parseInt(burst[1]));
        }
        long end = System.currentTimeMillis() + 900_000;
        while (args.length == 2 && System.currentTimeMillis() < end) {
            Thread.sleep(call(channel, "Count", 1) ? 10 : 100);
        }
    }
}
