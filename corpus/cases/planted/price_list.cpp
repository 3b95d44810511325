// Looks articles up in a price list.
#include <string>
#include <vector>

#include "clocks.hpp"

struct Article {
  std::string name;
  double price;
};

__attribute__((noinline)) double price_of(const std::vector<Article> &articles, const std::string &name) {
  for (auto article : articles)
    if (article.name == name) return article.price;
  return 0;
}

int main(int, char **argv) {
  Clocks clocks(argv[1]);
  std::vector<Article> articles;
  for (int n = 0; n < 2000; n++)
    articles.push_back({"a rather long article name " + std::to_string(10000 + n), n * 0.5});
  double sum = 0;
  for (int n = 0; clocks.running(); n++) {
    std::string name = "a rather long article name " + std::to_string(10000 + n % 2000);
    auto begun = clocks.begin();
    sum += price_of(articles, name);
    clocks.end("price_of", begun);
  }
  clocks.report();
  return sum < 0;
}
