// A healthy HTTP server on asio. Three of its four threads wait on a condition variable.
#include <asio.hpp>
#include <thread>

using asio::ip::tcp;
static const std::string kReply = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

struct Client {
  tcp::socket socket;
  char request[4096];
};

static void answer(std::shared_ptr<Client> client) {
  client->socket.async_read_some(asio::buffer(client->request), [client](auto error, size_t) {
    if (error) return;
    asio::write(client->socket, asio::buffer(kReply), error);
    answer(client);
  });
}

static void admit(tcp::acceptor& acceptor) {
  acceptor.async_accept([&](auto, tcp::socket socket) {
    answer(std::make_shared<Client>(Client{std::move(socket), {}}));
    admit(acceptor);
  });
}

static void work(asio::io_context* context) { context->run(); }

int main() {
  asio::io_context context;
  tcp::acceptor acceptor(context, {asio::ip::address_v4::loopback(), 8000});
  admit(acceptor);
  for (int worker = 1; worker < 4; worker++) std::thread(work, &context).detach();
  work(&context);
}
