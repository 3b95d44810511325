// Decodes video frames, each into a new buffer.
#include <cstdint>
#include <vector>

#include "clocks.hpp"

constexpr size_t FRAME = 3840 * 2160 * 4 * sizeof(uint16_t);

__attribute__((noinline)) uint64_t decode(uint32_t number) {
  std::vector<uint8_t> frame;
  frame.reserve(FRAME);
  uint8_t *pixels = frame.data();
  for (size_t block = 0; block < FRAME; block += 4096) pixels[block] = number + block;
  return pixels[(number * 4096ul) % FRAME];
}

__attribute__((noinline)) uint64_t checksum(uint64_t sum, uint64_t value) {
  for (int n = 0; n < 20000; n++) sum = sum * 31 + value + n;
  return sum;
}

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  uint64_t sum = 0;
  for (uint32_t number = 0; clocks.running(); number++) {
    auto begun = clocks.begin();
    uint64_t value = decode(number);
    clocks.end("decode", begun);
    sum = checksum(sum, value);
  }
  clocks.report();
  return sum == 1;
}
