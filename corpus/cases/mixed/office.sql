create role office login superuser password 'office';
create table thread (id int primary key, title text, read_at timestamptz, summary text);
create table event (id int primary key, actor text, detail text);
create table document (id int primary key, title text);
insert into thread select n, md5(n::text) from generate_series(1, 10000) n;
insert into event select n, md5(n::text), repeat(md5(n::text), 4) from generate_series(1, 40000) n;
insert into document select n, md5(n::text) from generate_series(1, 10000) n;
vacuum freeze analyze;
