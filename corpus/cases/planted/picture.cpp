// Computes the brightness of each column of an image.
#include <cstdint>
#include <vector>

#include "clocks.hpp"

constexpr int WIDTH = 8192, HEIGHT = 4096;

__attribute__((noinline)) uint64_t column(const std::vector<uint8_t> &picture, int x) {
  uint64_t sum = 0;
  for (int y = 0; y < HEIGHT; y++) sum += picture[static_cast<size_t>(y) * WIDTH + x];
  return sum;
}

__attribute__((noinline)) void darken(std::vector<uint8_t> &picture) {
  for (auto &pixel : picture) pixel = pixel * 15 / 16 + 1;
}

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  std::vector<uint8_t> picture(static_cast<size_t>(WIDTH) * HEIGHT, 200);
  uint64_t sum = 0;
  while (clocks.running()) {
    auto begun = clocks.begin();
    for (int x = 0; x < WIDTH; x++) sum += column(picture, x);
    clocks.end("column", begun);
    darken(picture);
  }
  clocks.report();
  return sum == 1;
}
