// post and rebalance take two mutexes in opposite orders. Four readers queue behind them.
#include <chrono>
#include <mutex>
#include <thread>
#include <vector>

using namespace std::chrono_literals;
std::mutex journal, balances;
volatile long total;

__attribute__((noinline)) void post() {
    std::lock_guard first(journal);
    std::this_thread::sleep_for(200ms);
    std::lock_guard second(balances);
    total = total + 1;
}

__attribute__((noinline)) void rebalance() {
    std::lock_guard first(balances);
    std::this_thread::sleep_for(200ms);
    std::lock_guard second(journal);
    total = total + 2;
}

__attribute__((noinline)) void read_total() {
    std::this_thread::sleep_for(400ms);
    std::lock_guard guard(balances);
    total = total + 3;
}

int main() {
    std::vector<std::thread> threads;
    threads.emplace_back(post);
    threads.emplace_back(rebalance);
    for (int i = 0; i < 4; i++) threads.emplace_back(read_total);
    for (;;) std::this_thread::sleep_for(500ms);  // a heartbeat
}
