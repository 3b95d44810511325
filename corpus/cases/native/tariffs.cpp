// Prices parcels, and parses the whole table of tariffs again for each of them.
#include <iostream>
#include <nlohmann/json.hpp>

static long tariff_of(const std::string& table, int zone) {
  auto tariffs = nlohmann::json::parse(table);
  return tariffs[zone];
}

int main() {
  std::string table = nlohmann::json(std::vector<long>(5000, 123456789)).dump();
  long sum = 0;
  for (int parcel = 0; parcel < 5000; parcel++) sum += tariff_of(table, parcel);
  std::cout << sum << "\n";
}
