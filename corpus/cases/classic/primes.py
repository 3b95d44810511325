"""Counts prime numbers."""


def is_prime(number):
    divisor = 2
    while number % divisor:
        divisor += 1
    return divisor == number


print(sum(map(is_prime, range(2, 1_000_000))))
