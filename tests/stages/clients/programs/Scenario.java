import java.io.ByteArrayInputStream;
import java.io.FileInputStream;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.Arrays;
import java.util.Random;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Uses a gateway through Java's client, which offers h2c. Takes the origin and a CA's file, and prints what it saw. */
public class Scenario {
    public static void main(String[] arguments) throws Exception {
        var client = HttpClient.newBuilder().sslContext(trusting(arguments[1])).build();
        var key = HttpRequest.newBuilder(URI.create(arguments[0] + "/v1/kv/java/key"));
        var value = new byte[500_000];
        var withLength = BodyPublishers.ofByteArray(value);
        var inChunks = BodyPublishers.ofInputStream(() -> new ByteArrayInputStream(value));
        var puts = Arrays.asList(
            key.copy().PUT(withLength), key.copy().PUT(inChunks), key.copy().PUT(withLength).expectContinue(true));
        var random = new Random(1);
        for (var put : puts) {
            random.nextBytes(value);
            System.out.println(client.send(put.build(), BodyHandlers.discarding()).statusCode());
            System.out.println(Arrays.equals(client.send(key.build(), BodyHandlers.ofByteArray()).body(), value));
        }

        var watch = HttpRequest.newBuilder(URI.create(arguments[0] + "/v1/watch/java/key")).build();
        var lines = client.send(watch, BodyHandlers.ofLines()).body();
        var events = lines.filter(line -> line.startsWith("event: ")).iterator();
        System.out.println(events.next());
        client.send(key.copy().DELETE().build(), BodyHandlers.discarding());
        System.out.println(events.next());
        System.out.println(client.send(key.build(), BodyHandlers.discarding()).statusCode());
    }

    static SSLContext trusting(String file) throws Exception {
        var store = KeyStore.getInstance(KeyStore.getDefaultType());
        store.load(null);
        try (var input = new FileInputStream(file)) {
            store.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(input));
        }
        var managers = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        managers.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, managers.getTrustManagers(), null);
        return context;
    }
}
