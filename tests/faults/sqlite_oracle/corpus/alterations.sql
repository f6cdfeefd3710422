-- Every form of ALTER TABLE, on tables with rows, indexes, views, triggers and foreign keys.
-- migration
create table teams (id integer primary key, name text unique);
create table people (id integer primary key, name text not null, team references teams (id), note);
create table badges (code text primary key, level integer) strict, without rowid;
create table changes (person, old_name);
create index people_by_name on people (name) where team is not null;
create view roster as select people.name as person, teams.name as team from people join teams on teams.id = team;
create trigger renamed after update of name on people begin
    insert into changes values (old.id, old.name);
end;
insert into teams (name) values ('red'), ('blue'), ('green'), ('grey');
-- commands
insert into people (name, team, note) values (:name, :id, :any);
insert into teams (name) values (:word);
update people set name = :name where id = :id;
delete from people where id = :n;
replace into badges values (:word, :any);
select * from roster order by 1, 2;
-- migration
alter table people add column age integer;
alter table people add score real not null default 1.5 check (score between 0 and 30);
alter table people add column mentor integer references people (id) on delete set null;
alter table people add column nick text collate nocase default 'n/a';
alter table people add column initial text generated always as (substr(name, 1, 1)) virtual;
alter table badges add column label text not null default '';
-- commands
insert into people (name, age, score, mentor) values (:name, :any, :n, nullif(:id, 2)) returning *;
update people set score = score + :n, nick = :word where id = :id;
select initial, count(*) from people where nick != 'TEA' group by 1 order by 1;
update badges set label = :any where code = :word;
alter table teams add column size integer default 0 check (size > 0);
alter table teams add column code text unique;
alter table teams add column founded text not null;
alter table changes add column at default current_timestamp;
alter table changes add column doubled as (person * 2) stored;
alter table teams add column motto text default 'go';
select * from pragma_table_xinfo('people');
-- migration
alter table people rename column name to full_name;
alter table people rename team to team_id;
alter table teams rename to squads;
alter table people drop column note;
alter table badges drop label;
-- commands
insert into people (full_name, team_id) values (:name, :id);
update people set full_name = :name where id = :id;
delete from squads where id = :id;
select * from roster order by 1, 2;
pragma foreign_key_list(people);
alter table people drop column full_name;
alter table squads drop column name;
alter table people rename to squads;
create unique index if not exists one_name on people (initial, age);
drop index if exists one_name;
-- together
alter table squads add column scratch default 0;
update squads set scratch = :n;
select sum(scratch) from squads;
alter table squads drop column scratch;
-- together
alter table people rename to folk;
insert into folk (id, full_name) values (:id, :name);
alter table folk rename to people;
-- migration
PRAGMA foreign_keys = OFF;
BEGIN;
create table new_squads (id integer primary key, name text not null unique check (name != ''), rank integer);
insert into new_squads (id, name) select id, name from squads;
drop view roster;
drop table squads;
alter table new_squads rename to squads;
create view roster as select full_name, squads.name from people join squads on squads.id = team_id;
PRAGMA foreign_key_check;
COMMIT;
PRAGMA foreign_keys = ON;
VACUUM;
-- commands
insert into squads (name, rank) values (:any, :n);
insert into people (full_name, team_id) values (:name, :n);
delete from squads where id = :id;
-- migration
PRAGMA legacy_alter_table = ON;
alter table changes rename to old_changes;
create table changes (person integer, old_name text);
insert into changes (rowid, person, old_name) select rowid * 2, person, old_name from old_changes;
drop table old_changes;
PRAGMA legacy_alter_table = OFF;
-- commands
update people set full_name = :name where id >= :n;
create table if not exists archive as select * from changes where person > :id;
drop table if exists archive;
