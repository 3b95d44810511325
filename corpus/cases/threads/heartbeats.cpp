// An HTTP server whose entries are committed with a heartbeat. Another thread polls for that.
#include <arpa/inet.h>
#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <mutex>
#include <string>
#include <thread>

std::atomic<long> appended, committed, applied;
std::mutex mutex;
std::condition_variable has_applied;

void SendHeartbeats() {
  while (true) {
    usleep(80000);
    committed = appended.load();
  }
}

void ApplyCommitted() {
  while (true) {
    usleep(10000);
    if (applied == committed) continue;
    std::lock_guard<std::mutex> guard(mutex);
    applied = committed.load();
    has_applied.notify_all();
  }
}

void HandleWrite(int client) {
  long entry = ++appended;
  std::unique_lock<std::mutex> guard(mutex);
  while (applied < entry) has_applied.wait(guard);
  std::string response = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
  send(client, response.data(), response.size(), MSG_NOSIGNAL);
}

int main() {
  alarm(60);
  std::thread(SendHeartbeats).detach();
  std::thread(ApplyCommitted).detach();
  int listener = socket(AF_INET, SOCK_STREAM, 0);
  sockaddr_in address = {AF_INET, htons(8000), {htonl(INADDR_LOOPBACK)}};
  if (bind(listener, (sockaddr *)&address, sizeof address) || listen(listener, 16)) return 1;
  while (true) {
    int client = accept(listener, nullptr, nullptr);
    char request[1024];
    while (recv(client, request, sizeof request, 0) > 0) HandleWrite(client);
    close(client);
  }
}
