// An HTTP server whose handler waits until a background thread has applied its entry.
#include <arpa/inet.h>
#include <unistd.h>

#include <condition_variable>
#include <mutex>
#include <string>
#include <thread>

template <typename T>
class Watermark {
 public:
  void Raise(T value) {
    std::lock_guard<std::mutex> guard(mutex_);
    value_ = value;
    changed_.notify_all();
  }

  T Await(T value) {
    std::unique_lock<std::mutex> guard(mutex_);
    while (value_ < value) changed_.wait(guard);
    return value_;
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  T value_ = 0;
};

Watermark<long> appended, applied;

void Rest(int milliseconds) { usleep(1000 * milliseconds); }

void ApplyEntries() {
  while (true) {
    applied.Raise(appended.Await(0));
    Rest(80);
  }
}

void HandlePut(int client) {
  static long entries = 0;
  appended.Raise(++entries);
  applied.Await(entries);
  std::string response = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
  send(client, response.data(), response.size(), MSG_NOSIGNAL);
}

int main() {
  alarm(60);
  std::thread(ApplyEntries).detach();
  int listener = socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in address = {AF_INET, htons(8000), {htonl(INADDR_LOOPBACK)}};
  if (bind(listener, (sockaddr *)&address, sizeof address) || listen(listener, 16)) return 1;
  while (true) {
    int client = accept(listener, nullptr, nullptr);
    char request[1024];
    while (recv(client, request, sizeof request, 0) > 0) HandlePut(client);
    close(client);
  }
}
