import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;

/** Listens after START_S seconds, which stand for a framework's start, and exits at once on SIGTERM. */
public class Server {
    public static void main(String[] arguments) throws Exception {
        Thread.sleep(1000 * Long.parseLong(System.getenv().getOrDefault("START_S", "8")));
        byte[] body = ("release " + System.getenv("RELEASE") + "\n").getBytes();
        HttpServer server = HttpServer.create(new InetSocketAddress(8080), 128);
        server.createContext("/", exchange -> {
            exchange.sendResponseHeaders(200, body.length);
            exchange.getResponseBody().write(body);
            exchange.close();
        });
        server.start();
    }
}
