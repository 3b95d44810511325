# Counts the words of generated lines.
sub count_words {
    my ($counts, $line) = @_;
    $counts->{$_}++ for split / /, $line;
}

my %counts;
count_words(\%counts, join " ", map { "word" . int rand 500 } 1 .. 20) for 1 .. 100_000_000;
