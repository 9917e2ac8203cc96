import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.time.Duration;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.ConcurrentSkipListSet;
import org.apache.kafka.clients.admin.Admin;

/**
 * Calls every method of {@link Admin}, and fails if one was left out. The argument lists the addresses of all brokers.
 *
 * <p>The expected results are those of Kafka 4.3's PlaintextAdminIntegrationTest and of its request handlers.
 */
final class AdminMethods extends Checks {
    public static void main(String[] arguments) {
        bootstrap = arguments[0];
        var uncalled = new ConcurrentSkipListSet<String>();
        for (var method : Admin.class.getMethods()) {
            if (!Modifier.isStatic(method.getModifiers())) {
                uncalled.add(method.getName());
            }
        }
        int methods = uncalled.size();
        var client = Admin.create(settings());
        admin = (Admin) Proxy.newProxyInstance(
            Admin.class.getClassLoader(), new Class<?>[] {Admin.class}, (proxy, method, values) -> {
                uncalled.remove(method.getName());
                try {
                    return method.invoke(client, values);
                } catch (InvocationTargetException failure) {
                    throw failure.getCause();
                }
            });

        AdminTopics.run();
        AdminTransactions.run();
        AdminGroups.run();
        AdminCluster.run();
        admin.close(Duration.ZERO);
        test("all_" + methods + "_methods_were_called", () -> equal(new TreeSet<>(uncalled), Set.of()));
        exit();
    }
}
