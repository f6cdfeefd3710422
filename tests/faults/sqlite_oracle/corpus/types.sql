-- STRICT tables, affinities, generated columns, indexes on expressions, and dates.
-- migration
create table readings (
    id integer primary key, sensor text not null, value real, count int, raw blob, extra any
) strict;
create table loose (i integer, r real, t text, n numeric, b blob, none, d decimal(8, 2), flag boolean);
create table items (
    id integer primary key, price real not null, count integer default 1, day text,
    total real generated always as (round(price * count, 2)) stored check (total < 2500),
    month text as (strftime('%Y-%m', day)), label text as (printf('%05d/%s', id, month))
);
create table settings (key text primary key, value any) strict, without rowid;
create index items_by_month on items (month, total);
create index items_by_week on items (date(day, 'weekday 0'));
create unique index one_sensor on readings (lower(sensor)) where count > 20;
-- commands
insert into readings (sensor, value, count, extra) values (:word, :price, :n, :any) returning *;
insert into readings (sensor, value) values (:any, :any);
update readings set count = :any, raw = cast(:word as blob) where id = :id;
update readings set raw = :any where id = :id;
insert into loose values (:any, :any, :any, :any, :any, :any, :any, :any);
insert into loose (rowid, i) values (:any, :n);
select typeof(i), typeof(r), typeof(t), typeof(n), quote(b), i = t, n < none from loose order by rowid desc limit 3;
select sum(i), total(r), avg(n), min(none), max(none) from loose;
insert into items (price, count, day) values (:price, :n, :day) returning total, month, label;
insert into items (price, day) values (:price, :any);
update items set count = count + 1, day = date(day, '+1 month', 'start of month', '-1 day') where id = :id;
select month, sum(total) from items group by month order by month;
select id from items where date(day, 'weekday 0') > :day order by id;
insert into settings values (:word, :any) on conflict do update set value = excluded.value;
select julianday(:day), unixepoch(:day), datetime(:n * 86400, 'unixepoch'), time(:day, :n || ' minutes');
select date(:any), strftime(:any, :day), datetime(:day, :any), strftime('%j %w %W %s', :day), date(null);
select current_date, current_timestamp, datetime('now'), length(current_time), typeof(unixepoch());
select typeof(random()), length(randomblob(:n)), length(hex(randomblob(16)));
select cast(:price * 3 as text), :n / 0, :n % 7, 9223372036854775807 + :n, round(:price, 1), abs(:any);
select upper(:word), instr(:text, :word), replace(:text, ' ', :any), unicode(:word), format('%,d', :n * 1000);
-- migration
alter table readings add column unit text not null default 'C';
alter table readings add column kelvin real as (value + 273.15);
create index readings_by_kelvin on readings (kelvin);
-- commands
update readings set unit = :any, value = value * 1.1 where id = :id returning kelvin;
select id from readings where kelvin > 273.15 + :n order by kelvin, id;
select name, strict, wr, ncol from pragma_table_list where name in ('readings', 'settings') order by 1;
pragma integrity_check;
