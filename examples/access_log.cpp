// Summarizes a made-up access log, again and again for two minutes.
//
//   g++ -O2 -g -o access_log examples/access_log.cpp && kvtop -- ./access_log
#include <algorithm>
#include <ctime>
#include <iostream>
#include <map>
#include <sstream>
#include <string>
#include <vector>

struct Request {
    std::string path;
    double milliseconds;
};

Request parse_line(const std::string& line) {
    std::istringstream fields(line);
    Request request;
    fields >> request.path >> request.milliseconds;
    return request;
}

class Summary {
public:
    void add(const Request& request) { latencies_[request.path].push_back(request.milliseconds); }

    double worst_median() {
        double worst = 0;
        for (auto& [path, latencies] : latencies_) {
            std::sort(latencies.begin(), latencies.end());
            worst = std::max(worst, latencies[latencies.size() / 2]);
        }
        return worst;
    }

private:
    std::map<std::string, std::vector<double>> latencies_;
};

double summarize(const std::vector<std::string>& lines) {
    Summary summary;
    for (const auto& line : lines) summary.add(parse_line(line));
    return summary.worst_median();
}

int main() {
    std::vector<std::string> lines(200000);
    for (auto& line : lines) {
        line = "/books/" + std::to_string(rand() % 500) + " " + std::to_string(rand() % 9000);
    }
    double worst = 0;
    for (time_t end = time(nullptr) + 120; time(nullptr) < end;) worst = summarize(lines);
    std::cout << "The slowest path has a median of " << worst << " ms\n";
}
