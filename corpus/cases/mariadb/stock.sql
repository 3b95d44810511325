create or replace database shop;
create table shop.stock (id int primary key, n int);
insert into shop.stock values (0, 0), (1, 0), (2, 0), (3, 0);
