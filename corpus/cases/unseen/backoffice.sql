create database backoffice;
use backoffice;
create table customer (id int primary key, name varchar(40), city varchar(40));
create table purchase (id int primary key, customer_id int, state varchar(10), key (state, id));
create table item (id int primary key, purchase_id int, title varchar(40), cents int, key (purchase_id));
insert into customer select seq, md5(seq), md5(seq % 50) from seq_1_to_2000;
insert into purchase select seq, 1 + seq * 7 % 2000, if(seq % 40, 'sent', 'open') from seq_1_to_10000;
insert into item select seq, 1 + seq % 10000, md5(seq), seq % 5000 from seq_1_to_30000;
