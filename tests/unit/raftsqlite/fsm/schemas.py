"""Schemas with foreign keys and triggers."""

FAMILY = """
create table parent (id integer primary key, name);
create table child (parent references parent on delete cascade);
insert into parent values (1, 'a');
insert into child values (1)
"""
NOTES = """
create table notes (body, edits default 0);
create trigger touch after update on notes begin update notes set edits = edits + 1; end;
insert into notes (body) values ('draft')
"""
