select count(*) from generate_series(1, 30000) a, generate_series(1, 30000) b where a % b = 7;
