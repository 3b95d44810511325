/** Two transfers in opposite directions take their accounts' monitors in opposite orders. */
public class Accounts {
    static void transfer(Object from, Object to) {
        synchronized (from) {
            pause(200);
            synchronized (to) {
                System.out.println("done");
            }
        }
    }

    static void audit(Object account) {
        pause(400);
        synchronized (account) {
            System.out.println("audited");
        }
    }

    static void pause(long milliseconds) {
        try {
            Thread.sleep(milliseconds);
        } catch (InterruptedException error) {
            throw new IllegalStateException(error);
        }
    }

    public static void main(String[] arguments) {
        Object savings = new Object(), checking = new Object();
        new Thread(() -> transfer(savings, checking)).start();
        new Thread(() -> transfer(checking, savings)).start();
        for (int i = 0; i < 4; i++) new Thread(() -> audit(savings)).start();
        while (true) pause(500); // a heartbeat
    }
}
