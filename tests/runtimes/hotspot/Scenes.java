package com.acme;

import static java.lang.Thread.State.BLOCKED;
import static java.lang.Thread.State.WAITING;

import java.lang.reflect.Method;
import java.nio.charset.StandardCharsets;
import java.util.concurrent.Phaser;
import java.util.concurrent.locks.LockSupport;
import java.util.zip.Deflater;

/** Runs the method that its argument names. Each prints a line when it is ready to be sampled. */
public class Scenes {
    static volatile long sink;
    static volatile boolean isWarm;
    static final Object LOCK = new Object();
    static final int WARM_UP_CALLS = 30_000;

    public static void main(String[] arguments) throws Exception {
        switch (arguments[0]) {
            case "compute": compute(); break;
            case "calls": calls(); break;
            case "initializer": initializer(); break;
            case "clock": clock(); break;
            case "compress": compress(); break;
            case "sleep": sleep(); break;
            case "monitor": monitor(); break;
            case "locks": locks(); break;
            case "deoptimized": deoptimized(); break;
            case "deep": deep(5000); break;
            case "virtual": virtual(Scenes::compute); break;
            case "resumed": virtual(() -> resumed(100)); break;
            case "plugins": plugins(); break;
        }
    }

    static void ready() {
        System.out.println("ready");
    }

    static void compute() {
        for (int call = 0; ; call++) {
            if (call == WARM_UP_CALLS) ready();
            price(call < WARM_UP_CALLS ? 10 : 100_000);
        }
    }

    static void price(int rounds) {
        sink = mix(sink, rounds);
    }

    static long mix(long value, int rounds) {
        for (int n = 0; n < rounds; n++) value = (value ^ n) * 6364136223846793005L + 1;
        return value;
    }

    interface Step { long next(long value); }
    static class One implements Step { public long next(long value) { return first(value); } }
    static class Two implements Step { public long next(long value) { return first(value); } }
    static class Six implements Step { public long next(long value) { return first(value); } }
    static long first(long value) { return second(value) + 1; }
    static long second(long value) { return value * 3; }

    static void calls() {
        Step[] steps = {new One(), new Two(), new Six()};
        for (long call = 0; ; call++) {
            if (call == 10 * WARM_UP_CALLS) ready();
            sink = steps[(int) (call % 3)].next(call);
        }
    }

    static class Table {
        static { compute(); }
        static void load() {}
    }

    static void initializer() {
        Table.load();
    }

    static void clock() {
        for (long call = 0; ; call++) {
            if (call == 10 * WARM_UP_CALLS) ready();
            sink = System.nanoTime();
        }
    }

    static void compress() throws Exception {
        byte[] input = new byte[1 << 20], output = new byte[1 << 20];
        ready();
        System.in.read();
        Deflater deflater = new Deflater();
        while (true) {
            deflater.setInput(input);
            deflater.deflate(output);
        }
    }

    static void sleep() {
        ready();
        while (true) LockSupport.park();
    }

    static void monitor() {
        new Thread(() -> { synchronized (LOCK) { isWarm = true; sleep(); } }).start();
        while (!isWarm) Thread.yield();
        synchronized (LOCK) { sink++; }
    }

    static void locks() throws Exception {
        Object first = new Object(), second = new Object(), third = new Object();
        Phaser both = new Phaser(2);
        // A timed wait makes a monitor that names its owner. The others are made by their waiters.
        start("left", WAITING, () -> { synchronized (first) { pause(first, 1); both.arriveAndAwaitAdvance(); enter(second); } });
        start("right", BLOCKED, () -> { synchronized (second) { both.arriveAndAwaitAdvance(); enter(first); } });
        start("idle", WAITING, () -> { synchronized (third) { pause(third, 0); } });
        start("keeper", WAITING, () -> { synchronized (third) { while (true) LockSupport.park(); } });
        start("victim", BLOCKED, () -> enter(third));
        sleep();
    }

    /** Returns when the thread is in that state. */
    static void start(String name, Thread.State state, Runnable task) {
        Thread thread = new Thread(task, name);
        thread.start();
        while (thread.getState() != state) Thread.yield();
    }

    static void enter(Object monitor) {
        synchronized (monitor) { sink++; }
    }

    static void pause(Object monitor, long milliseconds) {
        try { monitor.wait(milliseconds); } catch (InterruptedException e) { throw new IllegalStateException(e); }
    }

    static class Tax { long rate() { return 1; } }
    static class NewTax extends Tax { long rate() { return 2; } }
    static Tax tax = new Tax();

    static void deoptimized() throws Exception {
        for (int call = 0; call < WARM_UP_CALLS; call++) bill();
        isWarm = true;
        bill();
    }

    static void bill() throws Exception {
        changeTax();
        sink = tax.rate();
    }

    /** Loading a subclass invalidates the compiled code of the caller. */
    static void changeTax() throws Exception {
        if (!isWarm) return;
        Class.forName("com.acme.Scenes$NewTax");
        sleep();
    }

    static void deep(int levels) {
        if (levels == 0) compute();
        deep(levels - 1);
    }

    static void virtual(Runnable task) throws Exception {
        Method start = Thread.class.getMethod("startVirtualThread", Runnable.class);
        ((Thread) start.invoke(null, task)).join();
    }

    static void resumed(int levels) {
        if (levels > 0) resumed(levels - 1);
        LockSupport.parkNanos(1_000_000);
        compute();
    }

    public static class Plugin0 implements Runnable {
        public void run() {
            long value = 1;
            for (int n = 0; n < 100_000; n++) value = value * 31 + n;
            if (value == 0) throw new IllegalStateException();
        }
    }

    /** Replaces the class that runs by a copy under the next name, for each line of input. */
    static void plugins() throws Exception {
        byte[] bytes = Scenes.class.getResourceAsStream("Scenes$Plugin0.class").readAllBytes();
        String template = new String(bytes, StandardCharsets.ISO_8859_1);
        for (int number = 1; ; number++) {
            runPlugin(template.replace("Plugin0", "Plugin" + number));
            for (int collection = 0; collection < 3; collection++) System.gc();
        }
    }

    static void runPlugin(String code) throws Exception {
        byte[] bytes = code.getBytes(StandardCharsets.ISO_8859_1);
        Class<?> type = new ClassLoader() {
            Class<?> define() { return defineClass(null, bytes, 0, bytes.length); }
        }.define();
        Runnable plugin = (Runnable) type.getConstructor().newInstance();
        ready();
        while (System.in.available() == 0) plugin.run();
        System.in.read();
    }
}
