// Finds the nearest depot for each delivery.
#include <cstdio>
#include <cstdlib>
#include <vector>

struct Point {
    double x, y;
};

double nearest(const std::vector<Point>& depots, Point to) {
    double best = 1e18;
    for (const Point& depot : depots) {
        best = std::min(best, (depot.x - to.x) * (depot.x - to.x) + (depot.y - to.y) * (depot.y - to.y));
    }
    return best;
}

int main() {
    std::vector<Point> depots;
    for (int n = 0; n < 10000; n++) depots.push_back({drand48(), drand48()});
    double total = 0;
    for (int n = 0; n < 1000000; n++) total += nearest(depots, {drand48(), drand48()});
    std::printf("%f\n", total);
}
