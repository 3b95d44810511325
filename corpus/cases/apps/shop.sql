create role shop login superuser password 'shop';
create table author (id int primary key, name text);
create table book (id int primary key, title text, author_id int, copies int);
create table event (id int primary key, book_id int, note text);
insert into author select n, md5(n::text) from generate_series(1, 10000) n;
insert into book select n, md5(n::text), n, 1000000 from generate_series(1, 10000) n;
insert into event select n, n % 100000, md5(n::text) from generate_series(1, 1500000) n;
vacuum freeze analyze;
