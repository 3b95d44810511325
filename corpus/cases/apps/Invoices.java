import com.zaxxer.hikari.HikariDataSource;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.net.URL;
import java.sql.SQLException;
import org.apache.catalina.startup.Tomcat;

public class Invoices extends HttpServlet {
    static final HikariDataSource source = new HikariDataSource();
    static URL taxService;

    static void askTax() throws IOException {
        try (var answer = taxService.openStream()) {
            answer.readAllBytes();
        }
    }

    @Override
    protected void doGet(HttpServletRequest request, HttpServletResponse response) throws IOException {
        try (var connection = source.getConnection();
             var query = connection.prepareStatement("select title from book where id = ?")) {
            query.setInt(1, Integer.parseInt(request.getParameter("id")));
            response.getWriter().println(query.executeQuery().next());
            askTax();
        } catch (SQLException error) {
            throw new IOException(error);
        }
    }

    public static void main(String[] arguments) throws Exception {
        taxService = new URL("http://" + arguments[1] + "/v1/tax");
        source.setJdbcUrl("jdbc:postgresql://" + arguments[1] + "/postgres?user=shop&password=shop");
        source.setMaximumPoolSize(3);
        source.getConnection().close();
        Tomcat tomcat = new Tomcat();
        tomcat.setPort(Integer.parseInt(arguments[0]));
        tomcat.getConnector().setProperty("address", "127.0.0.1");
        Tomcat.addServlet(tomcat.addContext("", null), "invoices", new Invoices()).addMapping("/invoice");
        tomcat.start();
        tomcat.getServer().await();
    }
}
