-- JSON documents, window functions, recursive queries and a queue of jobs.
-- migration
create table events (
    id integer primary key, day text, body text not null check (json_valid(body)),
    kind text as (body ->> '$.kind'), amount integer as (json_extract(body, '$.n')) stored
);
create index events_by_kind on events (kind, day);
create table tags (event references events on delete cascade, tag text, unique (event, tag));
create table counters (name text primary key, hits integer not null default 1, last json) without rowid;
create trigger tag_event after insert on events begin
    insert into tags select new.id, value from json_each(new.body, '$.tags');
    insert into counters (name) values (new.kind) on conflict (name) do update set hits = hits + 1;
end;
create view running as
    select id, sum(amount) over (partition by kind order by day, id) as sum from events;
-- commands
insert into events (day, body) values (:day, :json) returning id, kind, amount;
insert into events (day, body) values (:day, json_object('kind', :word, 'n', :n, 'tags', json_array(:name)));
update events set body = json_set(body, '$.n', amount + :n, '$.tags[#]', :word) where id = :id returning body;
update events set body = json_patch(json_remove(body, '$.tags[0]'), :json) where id = :id;
update counters set last = json(:json) where name = :word;
delete from events where id = :n returning body -> '$.tags';
select fullkey, type, atom from events, json_tree(body) where events.id = :id;
select json_group_object(tag, n) from (select tag, count(*) as n from tags group by tag order by tag);
select id, rank() over w, dense_rank() over w, ntile(3) over w, percent_rank() over w, lag(day) over w
    from events window w as (order by amount, id) order by id limit 8;
select id, avg(amount) filter (where amount > 0) over (order by id rows between 2 preceding and current row),
    count(*) over (order by amount range between 5 preceding and 5 following exclude ties)
    from events order by id desc limit 5;
select kind, count(*) from events group by kind having count(*) > 1 order by 2 desc, 1 nulls last;
with ranked as (select id, row_number() over (partition by kind order by day desc, id) as place from events)
    delete from events where id in (select id from ranked where place > 4);
-- migration
create table folders (id integer primary key, parent references folders on delete cascade, name, depth default 0);
create trigger deepen after update of depth on folders when new.depth < 12 begin
    update folders set depth = new.depth + 1 where parent = new.id;
end;
create table jobs (id integer primary key, state text default 'new', priority, tries default 0);
create index waiting on jobs (priority desc, id) where state = 'new';
with recursive n(i) as (select 1 union all select i + 1 from n where i < 12)
    insert into folders (id, parent, name) select i, nullif(i / 2, 0), 'f' || i from n;
-- commands
insert into folders (parent, name) values (:id, :word);
update folders set depth = :other where id = :id;
delete from folders where id = :n and id > 3;
with recursive path(id, text) as (
    select id, name from folders where parent is null
    union all select f.id, text || '/' || f.name from folders f join path on f.parent = path.id
) select * from path order by text, id;
with days(day) as materialized (values (:day), (date(:day, '+1 day'))) insert into jobs (priority) select day from days;
insert into jobs default values;
update jobs set (state, tries) = ('running', tries + 1)
    where id = (select id from jobs where state = 'new' order by priority desc, id limit 1) returning *;
delete from jobs where state = 'running' and id < :n returning id;
select id from jobs intersect select id from folders except select :id order by 1;
