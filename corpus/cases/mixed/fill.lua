for n = 1, 10000 do
  redis.call("mset", "installs:" .. n, n * 7, "rating:" .. n, n % 5 + 1)
end
for n = 1, 400000 do
  redis.call("set", "job:" .. n, "done")
end
