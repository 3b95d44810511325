// The site of a grocer who delivers.
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.io.InputStream;
import java.net.URL;
import java.util.HashMap;
import java.util.Map;
import org.apache.catalina.Context;
import org.apache.catalina.startup.Tomcat;

public class Grocer extends HttpServlet {
    static class Zones {
        private final Map<String, String> known = new HashMap<>();

        synchronized String zoneOf(String postcode) throws IOException {
            String zone = known.get(postcode);
            if (zone == null) {
                zone = geocode(postcode);
                known.put(postcode, zone);
            }
            return zone;
        }

        private String geocode(String postcode) throws IOException {
            URL url = new URL("http://127.0.0.1:8002/v2/geocode?postcode=" + postcode);
            try (InputStream body = url.openStream()) {
                return new String(body.readAllBytes());
            }
        }
    }

    private final Zones zones = new Zones();

    @Override
    protected void doGet(HttpServletRequest request, HttpServletResponse response) throws IOException {
        String body = switch (request.getRequestURI()) {
            case "/delivery" -> zones.zoneOf(request.getParameter("postcode"));
            case "/home" -> zones.zoneOf("1000");
            default -> "{\"open\": true}";
        };
        response.setContentType("application/json");
        response.getWriter().write(body);
    }

    public static void main(String[] arguments) throws Exception {
        Tomcat tomcat = new Tomcat();
        tomcat.setPort(8000);
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        tomcat.getConnector().setProperty("maxKeepAliveRequests", "-1");
        Context context = tomcat.addContext("", null);
        Tomcat.addServlet(context, "grocer", new Grocer());
        context.addServletMappingDecoded("/*", "grocer");
        tomcat.start();
        tomcat.getServer().await();
    }
}
