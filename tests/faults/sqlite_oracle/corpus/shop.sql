-- A shop: foreign keys with actions, triggers that keep totals and timestamps, views and upserts.
-- migration
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA recursive_triggers = OFF;
create table customers (
    id integer primary key, name text not null collate nocase unique,
    referrer integer references customers on delete set null on update cascade,
    created_at text not null default current_timestamp, updated_at text
);
create table products (
    id integer primary key autoincrement, name text unique on conflict ignore,
    price real not null check (price > 0), stock integer not null default 20 check (stock >= 0)
);
create table orders (
    id integer primary key, customer not null references customers on delete cascade on update cascade,
    day text default (date('now')), total real not null default 0
);
create table lines (
    order_id references orders on delete cascade, product references products on delete restrict,
    count integer not null, primary key (order_id, product)
) without rowid;
create table audit (what, detail, at default (strftime('%Y-%m-%dT%H:%M:%f', 'now')));
create index orders_by_customer on orders (customer, day desc);
create trigger touch after update on customers begin
    update customers set updated_at = datetime('now') where id = new.id;
end;
create trigger sell after insert on lines begin
    update products set stock = stock - new.count where id = new.product;
    update orders set total = total + new.count * (select price from products where id = new.product)
    where id = new.order_id;
end;
create trigger check_count before insert on lines begin
    select case when new.count < 0 then raise(abort, 'negative; refused')
        when new.count = 0 then raise(ignore) when new.count > 37 then raise(rollback, 'too many')
        when new.count > 34 then raise(fail, 'ask us') end;
end;
create trigger farewell after delete on customers begin
    insert into audit (what, detail) values ('left', old.name);
end;
create view revenue as
    select c.id, c.name, count(o.id) as orders, round(total(o.total), 2) as total
    from customers c left join orders o on o.customer = c.id group by c.id;
insert into customers (name) values ('ada'), ('bob'), ('cy'), ('di');
insert into products (name, price) values ('kettle', 19.9), ('cup', 3), ('spoon', 0.1);
insert into orders (customer) values (1), (2), (2);
-- commands
insert into customers (name, referrer) values (:name, nullif(:id, 1)) returning id, created_at;
insert or replace into customers (id, name) values (:id, :name);
update customers set name = :name where id = :id returning *;
update or ignore customers set id = :other where id = :id;
delete from customers where id = :id and :n < 10;
insert into products (name, price) values (:word, :price);
insert into products (id, name, price) values (:id, :name, :price)
    on conflict (id) do update set price = excluded.price, stock = stock + 30 where price != excluded.price
    on conflict do nothing returning id, stock;
delete from products where id = :id;
insert into orders (customer, day) values (:id, :day);
insert into lines values (:id, :other, :n);
insert or fail into lines select id, :other, id from orders order by id limit 3;
update products set stock = stock + sold.count
    from (select product, sum(count) as count from lines group by 1) as sold where sold.product = products.id;
select * from revenue order by total desc, id;
select name from customers where name like :word || '%' or name glob '[a-c]*' order by 1;
-- together
insert into orders (customer) select min(id) from customers;
insert into lines values (last_insert_rowid(), :id, abs(:n) % 4 + 1);
select changes(), last_insert_rowid();
-- together
savepoint attempt;
delete from orders where customer = :id;
rollback to attempt;
update orders set day = :day where customer = :id;
release attempt;
-- together
pragma defer_foreign_keys = on;
insert into orders (customer) values (:n + 100);
insert or ignore into customers (id, name) values (:n + 100, :name);
-- migration
create view contacts (id, name) as select id, upper(name) from customers;
create trigger add_contact instead of insert on contacts begin
    insert into customers (name) values (lower(new.name));
end;
create trigger rename_contact instead of update of name on contacts begin
    update customers set name = new.name where id = old.id;
end;
create trigger remove_contact instead of delete on contacts begin
    delete from customers where id = old.id;
end;
drop trigger farewell;
analyze;
PRAGMA user_version = 2;
-- commands
insert into contacts (name) values (:name);
update contacts set name = :name where id = :id;
delete from contacts where id = :n;
select * from contacts natural join revenue order by id;
select c.id, o.id from customers c full join orders o on o.customer = c.id and o.total > :n order by 1, 2;
pragma user_version;
pragma foreign_key_check;
pragma quick_check;
analyze orders;
reindex customers;
update sqlite_sequence set seq = seq + :id where name = 'products';
-- together
create temp table idle as select id from customers except select customer from orders;
delete from customers where id in idle and id > :id;
drop table idle;
