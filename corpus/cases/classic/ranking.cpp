// Ranks players by their scores, after each round.
#include <algorithm>
#include <cstdlib>
#include <vector>

void rank(std::vector<int>& scores) {
    for (size_t player = 0; player < scores.size(); player++) scores[player] += rand() % 1000 - 500;
    std::sort(scores.begin(), scores.end());
}

int main() {
    std::vector<int> scores(10000);
    for (int round = 0; round < 100000; round++) rank(scores);
}
