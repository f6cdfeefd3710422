-- Full-text indexes that triggers maintain, contentless and older ones, and an R*Tree.
-- migration
create table notes (id integer primary key, title text unique, body text);
create virtual table notes_fts using fts5(title, body, content=notes, content_rowid=id, tokenize='porter unicode61');
create trigger notes_added after insert on notes begin
    insert into notes_fts (rowid, title, body) values (new.id, new.title, new.body);
end;
create trigger notes_removed after delete on notes begin
    insert into notes_fts (notes_fts, rowid, title, body) values ('delete', old.id, old.title, old.body);
end;
create trigger notes_changed after update on notes begin
    insert into notes_fts (notes_fts, rowid, title, body) values ('delete', old.id, old.title, old.body);
    insert into notes_fts (rowid, title, body) values (new.id, new.title, new.body);
end;
create virtual table terms using fts5vocab(notes_fts, row);
-- commands
insert into notes (title, body) values (:name, :text);
insert or replace into notes values (:id, :word, :text);
insert into notes values (:id, :name, :text) on conflict (id) do update set body = body || ' ' || excluded.body;
update notes set body = :text where id % 4 = :id;
delete from notes where id = :n;
select rowid, highlight(notes_fts, 1, '[', ']'), round(rank, 6) from notes_fts where notes_fts match :word order by rank, rowid;
select snippet(notes_fts, -1, '<', '>', '...', 3) from notes_fts('run* OR NEAR(tea green, 2)') order by rowid;
select * from terms order by term;
insert into notes_fts (notes_fts) values ('optimize');
insert into notes_fts (notes_fts) values ('rebuild');
insert into notes_fts (notes_fts, rank) values ('integrity-check', 1);
insert into notes_fts (notes_fts, rank) values ('rank', 'bm25(' || :id || ', 1)');
-- together
insert into notes (title, body) values (:name, :text);
select count(*) from notes_fts('tea');
insert into notes (id, title) values (:n, :word);
-- migration
create virtual table parts using fts5(code, kind unindexed, tokenize=trigram);
create virtual table seen using fts5(body, content='', prefix='2 3');
create virtual table mail using fts4(subject, body, tokenize=unicode61);
create virtual table places using rtree(id, west, east, south, north, +name);
insert into mail (docid, subject, body) select id, title, body from notes;
-- commands
insert into parts values (:name, :any);
update parts set code = :text where rowid = :id;
select rowid from parts where code like '%' || :word || '%' order by 1;
insert into seen (body) values (:text);
select rowid from seen('gr*') order by 1;
insert into mail values (:word, :text);
replace into mail (docid, subject, body) values (:id, :word, :text);
delete from mail where docid = :n;
select docid, offsets(mail), snippet(mail), matchinfo(mail) from mail where body match :word order by 1;
insert into mail (mail) values ('optimize');
insert into places values (:n, :id, :id + :other - 2, :price, :price + 1, :word);
update places set east = east + 1 where id = :id;
delete from places where id = :id;
select id, name from places where west <= :id and north > :n order by id;
-- together
savepoint draft;
insert into parts values (:text, 'draft');
rollback to draft;
insert into parts values (:word, 'final');
release draft;
-- migration
alter table parts rename to components;
drop table seen;
-- commands
insert into components values (:text, null);
select rowid, code from components('"een"') order by rowid;
delete from components where rowid = :id;
