create table account (id int primary key, name text, plan text);
create table ticket (id int primary key, account_id int, subject text, state text, opened timestamptz);
insert into account select n, md5(n::text), 'team' from generate_series(1, 10000) n;
insert into ticket select n, 1 + n % 10000, md5(n::text), 'closed', timestamptz '2024-01-01' + n * interval '1 minute' from generate_series(1, 700000) n;
alter table ticket add foreign key (account_id) references account;
vacuum freeze analyze;
