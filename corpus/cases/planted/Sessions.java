// Stores visitors' sessions and evicts the oldest first.
import java.lang.management.ManagementFactory;
import java.util.ArrayDeque;

public class Sessions {
    record Session(long visitor, StringBuilder notes, long[] pages) {}

    static final ArrayDeque<Session> sessions = new ArrayDeque<>();

    static void visit(long visitor) {
        sessions.add(new Session(visitor, new StringBuilder("visitor " + visitor), new long[20]));
        if (sessions.size() > 150_000) sessions.remove();
    }

    public static void main(String[] arguments) {
        long start = System.nanoTime();
        double seconds = Double.parseDouble(arguments[0]);
        for (long visitor = 0; System.nanoTime() - start < seconds * 1e9; visitor++) visit(visitor);
        long collecting = 0;
        for (var collector : ManagementFactory.getGarbageCollectorMXBeans()) collecting += collector.getCollectionTime();
        System.out.printf("garbage collection %.1f s of %.1f s%n", collecting / 1e3, (System.nanoTime() - start) / 1e9);
    }
}
