/** Computes all the time, for the seconds in its argument. */
public class Pricing {
    static double total;

    static double bestDiscount(double[] prices) {
        double best = 0;
        for (double first : prices) {
            for (double second : prices) {
                best = Math.max(best, Math.sqrt(first * second) % 7);
            }
        }
        return best;
    }

    public static void main(String[] arguments) {
        double[] prices = new java.util.Random(1).doubles(1000, 1, 500).toArray();
        long deadline = System.nanoTime() + Long.parseLong(arguments[0]) * 1_000_000_000L;
        while (System.nanoTime() < deadline) {
            total += bestDiscount(prices);
        }
    }
}
