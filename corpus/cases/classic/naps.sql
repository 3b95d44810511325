select pg_sleep(0.4) \watch 0.001
