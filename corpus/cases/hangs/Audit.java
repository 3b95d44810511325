import org.apache.log4j.BasicConfigurator;
import org.apache.log4j.Logger;

/** log4j calls toString while it holds its logger, and update logs while it holds the order. */
public class Audit {
    static final Logger LOG = Logger.getLogger(Audit.class);

    static class Order {
        int version;

        synchronized void update() {
            LOG.info("updating " + ++version);
        }

        @Override
        public synchronized String toString() {
            return "order " + version;
        }
    }

    public static void main(String[] arguments) {
        BasicConfigurator.configure();
        Order order = new Order();
        new Thread(() -> { while (true) order.update(); }).start();
        while (true) LOG.info(order);
    }
}
