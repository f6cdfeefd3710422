-- SQL that needs up to SQLite 3.53. An older one must refuse it on both sides alike.
-- migration
create table documents (id integer primary key, title text, body blob, day text, size integer);
insert into documents (title, day, size) values ('first', '1999-12-31', 1);
-- commands
insert into documents (title, body, day, size) values (:name, jsonb(:json), :day, :id);
update documents set body = jsonb_set(body, '$.n', :n) where id = :id returning json(body);
select json_pretty(body), json_valid(body, 8), json_error_position(:json), json('{a: 0x10,}') from documents where id = :id;
select string_agg(title, ', ' order by day desc, id), json_group_array(id order by title, id) from documents;
select concat(:any, :n), concat_ws('-', :word, null, :n), octet_length(:word), unhex('00ff'), 1_000, unistr('\u00e9');
select timediff(:day, '1990-01-01'), date(:day, '+1 month', 'floor'), strftime('%G-%V %u %F', :day);
select datetime(:day, 'subsec'), unixepoch(:day, 'subsec'), datetime('now', 'subsec'), datetime('subsec');
select if(:n > 3, 'many'), iif(:n < 0, 'minus', :n = 0, 'zero', 'plus');
-- migration
create virtual table words using fts5(body, content='', contentless_delete=1);
alter table documents alter column title set not null;
alter table documents add constraint positive check (size > 0);
create trigger explain_refusal before delete on documents when old.size > 4 begin
    select raise(abort, 'document ' || old.id || ' is too large');
end;
-- commands
insert into documents (title, size) values (:any, :n);
delete from documents where id = :id;
insert or replace into words (rowid, body) values (:id, :text);
delete from words where rowid = :id;
select rowid from words('tea') order by 1;
alter table documents alter column day set not null;
alter table documents alter column day drop not null;
alter table documents add constraint small check (size < 30);
pragma integrity_check;
-- migration
alter table documents drop constraint positive;
alter table documents alter column title drop not null;
-- commands
insert into documents (title, size) values (:any, :n);
reindex expressions;
