// Writes the points of a wave to a text file.
#include <cmath>
#include <fstream>

#include "clocks.hpp"

double sample(long n) {
  return std::sin(n * 0.01) + std::sin(n * 0.013) / 2;
}

void write_points(std::ofstream &out, long from) {
  for (long n = from; n < from + 1000; n++) out << sample(n) << std::endl;
}

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  std::ofstream out("wave.txt");
  for (long n = 0; clocks.running(); n += 1000) {
    if (n % 1000000 == 0) out.seekp(0);
    auto begun = clocks.begin();
    write_points(out, n);
    clocks.end("write_points", begun);
  }
  clocks.report();
}
