/** Computes and sleeps in turns. */
public class Program {
    static long total;

    static void compute() {
        for (long number = 0; number < 2_000_000; number++) total = (total + number * number) % 1_000_003; // computes
    }

    static void rest() throws InterruptedException {
        Thread.sleep(20); // rests
    }

    static void work() throws InterruptedException {
        compute();
        rest();
    }

    public static void main(String[] arguments) throws InterruptedException {
        work();
        System.out.println("ready");
        while (true) work();
    }
}
