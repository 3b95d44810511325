// Two handlers of one type. The second logs each event, and the logger flushes each line.
#include <spdlog/sinks/basic_file_sink.h>
#include <spdlog/spdlog.h>

int main() {
  auto log = spdlog::basic_logger_mt("audit", "audit.log", true);
  log->flush_on(spdlog::level::info);
  long sum = 0;
  std::vector<std::function<void(long)>> handlers;
  handlers.push_back([&](long event) { sum += event; });
  handlers.push_back([&](long event) {
    log->info("event {} makes {}", event, sum);
  });
  for (long event = 0; event < 1500000; event++)
    for (auto& handle : handlers) handle(event);
}
