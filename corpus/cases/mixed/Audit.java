import com.zaxxer.hikari.HikariDataSource;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import org.apache.catalina.startup.Tomcat;

public class Audit extends HttpServlet {
    static final HikariDataSource source = new HikariDataSource();

    record Event(int id, String actor, String detail) {}

    static List<Event> latestEvents() throws SQLException {
        try (var connection = source.getConnection();
             var query = connection.prepareStatement("select * from event order by id desc");
             var rows = query.executeQuery()) {
            var events = new ArrayList<Event>();
            while (rows.next()) {
                events.add(new Event(rows.getInt(1), rows.getString(2), rows.getString(3)));
            }
            return events.subList(0, 20);
        }
    }

    static String documentTitle(int id) throws SQLException {
        try (var connection = source.getConnection();
             var query = connection.prepareStatement("select title from document where id = ?")) {
            query.setInt(1, id);
            var rows = query.executeQuery();
            return rows.next() ? rows.getString(1) : "";
        }
    }

    @Override
    protected void doGet(HttpServletRequest request, HttpServletResponse response) throws IOException {
        try {
            if (request.getServletPath().equals("/events")) {
                response.getWriter().println(latestEvents());
            } else {
                response.getWriter().println(documentTitle(Integer.parseInt(request.getPathInfo().substring(1))));
            }
        } catch (SQLException error) {
            throw new IOException(error);
        }
    }

    public static void main(String[] arguments) throws Exception {
        source.setJdbcUrl("jdbc:postgresql://127.0.0.1:8003/postgres?user=office&password=office");
        source.getConnection().close();
        Tomcat tomcat = new Tomcat();
        tomcat.setPort(8000);
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        var servlet = Tomcat.addServlet(tomcat.addContext("", null), "audit", new Audit());
        servlet.addMapping("/events");
        servlet.addMapping("/documents/*");
        tomcat.start();
        tomcat.getServer().await();
    }
}
