-- A library, in the forms of Django's migrations and queries: deferred keys and rebuilt tables.
-- migration
PRAGMA foreign_keys = OFF;
BEGIN;
CREATE TABLE "django_migrations" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "app" varchar(255) NOT NULL, "name" varchar(255) NOT NULL, "applied" datetime NOT NULL);
CREATE TABLE "lib_author" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "name" varchar(40) NOT NULL UNIQUE);
CREATE TABLE "lib_book" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "author_id" bigint NOT NULL REFERENCES "lib_author" ("id") DEFERRABLE INITIALLY DEFERRED, "pages" integer unsigned NOT NULL CHECK ("pages" >= 0), "meta" text NULL CHECK ((JSON_VALID("meta") OR "meta" IS NULL)), "added" datetime DEFAULT (STRFTIME('%Y-%m-%d %H:%M:%f', 'NOW')) NOT NULL);
CREATE TABLE "lib_book_fans" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "book_id" bigint NOT NULL REFERENCES "lib_book" ("id") DEFERRABLE INITIALLY DEFERRED, "author_id" bigint NOT NULL REFERENCES "lib_author" ("id") DEFERRABLE INITIALLY DEFERRED);
CREATE INDEX "lib_book_author_id_f69b47a6" ON "lib_book" ("author_id");
CREATE UNIQUE INDEX "lib_book_fans_book_id_author_id_86119acc_uniq" ON "lib_book_fans" ("book_id", "author_id");
INSERT INTO "django_migrations" ("app", "name", "applied") VALUES ('lib', '0001_initial', '1999-01-01 00:00:00');
PRAGMA foreign_key_check;
COMMIT;
PRAGMA foreign_keys = ON;
-- commands
INSERT INTO "lib_author" ("name") VALUES (:name) RETURNING "lib_author"."id";
INSERT INTO "lib_book" ("author_id", "pages", "meta") VALUES (:id, :n, :json) RETURNING "lib_book"."id", "lib_book"."added";
INSERT OR IGNORE INTO "lib_book_fans" ("book_id", "author_id") VALUES (:id, :other), (:other, :id);
UPDATE "lib_book" SET "pages" = ("lib_book"."pages" - :n) WHERE "lib_book"."id" = :id;
DELETE FROM "lib_author" WHERE "lib_author"."id" IN (:n);
SELECT "lib_author"."name", COUNT("lib_book"."id") AS "books" FROM "lib_author" LEFT OUTER JOIN "lib_book" ON ("lib_author"."id" = "lib_book"."author_id") WHERE "lib_author"."name" LIKE '%' || :word || '%' ESCAPE '\' GROUP BY 1 ORDER BY 1 ASC LIMIT 21;
-- together
DELETE FROM "lib_book" WHERE "lib_book"."id" IN (:n);
DELETE FROM "lib_book_fans" WHERE "lib_book_fans"."book_id" IN (:n);
-- together
SAVEPOINT "s1_x1";
INSERT INTO "lib_book" ("author_id", "pages") VALUES (:n + 50, 1);
RELEASE SAVEPOINT "s1_x1";
INSERT INTO "lib_author" ("id", "name") VALUES (:n + 50, :name) ON CONFLICT("name") DO UPDATE SET "name" = EXCLUDED."name";
-- migration
PRAGMA foreign_keys = OFF;
BEGIN;
ALTER TABLE "lib_book" ADD COLUMN "rank" integer unsigned NULL CHECK ("rank" >= 0);
CREATE TABLE "new__lib_author" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "name" varchar(40) NOT NULL UNIQUE, "active" bool NOT NULL, "key" varchar(40) GENERATED ALWAYS AS (LOWER("name")) STORED, CONSTRAINT "named" CHECK (NOT ("name" = '')));
INSERT INTO "new__lib_author" ("id", "name", "active") SELECT "id", "name", 1 FROM "lib_author";
DROP TABLE "lib_author";
ALTER TABLE "new__lib_author" RENAME TO "lib_author";
ALTER TABLE "lib_book" RENAME COLUMN "pages" TO "length";
CREATE INDEX "active_names" ON "lib_author" ((LOWER("name")) DESC) WHERE "active";
PRAGMA foreign_key_check;
COMMIT;
PRAGMA foreign_keys = ON;
-- commands
INSERT INTO "lib_author" ("name", "active") VALUES (:name, :n > 9) RETURNING "lib_author"."id", "lib_author"."key";
INSERT INTO "lib_book" ("author_id", "length", "rank") VALUES (:id, :other, :n);
UPDATE "lib_book" SET "rank" = CASE WHEN ("lib_book"."id" = :id) THEN :n ELSE NULL END WHERE "lib_book"."id" IN (:id, :other);
SELECT "id" FROM "lib_book" WHERE JSON_TYPE("meta", '$."tags"[0]') IS NOT NULL ORDER BY "rank" DESC NULLS LAST, "id";
SELECT name, type FROM sqlite_master WHERE type in ('table', 'view') AND name LIKE 'lib%' ORDER BY name;
PRAGMA index_list("lib_author");
-- migration
PRAGMA foreign_keys = OFF;
BEGIN;
ALTER TABLE "lib_book" DROP COLUMN "rank";
ALTER TABLE "lib_author" RENAME TO "lib_writer";
CREATE TABLE "new__lib_book_fans" ("id" integer NOT NULL PRIMARY KEY AUTOINCREMENT, "book_id" bigint NOT NULL REFERENCES "lib_book" ("id") DEFERRABLE INITIALLY DEFERRED, "writer_id" bigint NOT NULL REFERENCES "lib_writer" ("id") DEFERRABLE INITIALLY DEFERRED);
INSERT INTO "new__lib_book_fans" ("id", "writer_id", "book_id") SELECT "id", "author_id", "book_id" FROM "lib_book_fans";
DROP TABLE "lib_book_fans";
ALTER TABLE "new__lib_book_fans" RENAME TO "lib_book_fans";
DROP INDEX IF EXISTS "active_names";
PRAGMA foreign_key_check;
COMMIT;
PRAGMA foreign_keys = ON;
-- commands
INSERT INTO "lib_writer" ("name", "active") VALUES (:name, 1);
INSERT INTO "lib_book_fans" ("book_id", "writer_id") VALUES (:id, :other);
DELETE FROM "lib_writer" WHERE NOT EXISTS(SELECT 1 AS "a" FROM "lib_book" U0 WHERE U0."author_id" = "lib_writer"."id" LIMIT 1) AND "id" > :n;
-- together
DELETE FROM "lib_book_fans";
UPDATE "sqlite_sequence" SET "seq" = 0 WHERE "name" IN ('lib_book_fans');
