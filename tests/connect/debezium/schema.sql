-- The rows that exist before both connectors start: ordinary values, nulls, and four rows of edge values.
CREATE TYPE mood AS ENUM ('sad', 'ok', 'very happy');
CREATE DOMAIN positive AS integer CHECK (VALUE > 0);
CREATE TABLE typed (
    id integer PRIMARY KEY,
    c_boolean boolean, c_smallint smallint, c_integer integer, c_bigint bigint, c_oid oid, c_domain positive,
    c_real real, c_double double precision, c_numeric numeric, c_decimal numeric(12, 3), c_money money,
    c_text text, c_varchar varchar(20), c_char char(5), c_bytea bytea, c_uuid uuid, c_enum mood,
    c_json json, c_jsonb jsonb, c_xml xml,
    c_date date, c_time time, c_timetz timetz, c_timestamp timestamp, c_timestamptz timestamptz, c_interval interval,
    c_inet inet, c_cidr cidr, c_macaddr macaddr, c_bit bit(1), c_varbit varbit, c_point point,
    c_int4range int4range, c_daterange daterange, c_tstzrange tstzrange,
    c_integers integer[], c_texts text[], c_booleans boolean[], c_doubles float8[], c_numerics numeric[], c_uuids uuid[],
    c_dates date[], c_timestamps timestamptz[], c_enums mood[], c_jsonbs jsonb[]
);
INSERT INTO typed VALUES (
    1,
    true, 12, 123456, 1234567890123, 4711, 7,
    1.5, 0.1, 3.14159, 1234.5, 12.34,
    'hello', 'world', 'ab', '\xdeadbeef', 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', 'very happy',
    '{"b": 1,  "a": [true]}', '{"b": 1,  "a": [true]}', '<a b="c">d</a>',
    '2024-02-29', '12:34:56.789', '12:34:56+02', '2024-02-29 12:34:56.789012', '2024-02-29 12:34:56.789012+02',
    '1 year 2 months 3 days 04:05:06.78',
    '192.0.2.1', '192.0.2.0/24', '08:00:2b:01:02:03', '1', '101', '(1.5,2)',
    '[1,10)', '[2024-01-01,2024-02-01)', '[2024-01-01 00:00+00,2024-02-01 00:00+00)',
    '{1,2,3}', '{a,b}', '{t,f}', '{1.5,-2}', '{1.50,2}', '{a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11}',
    '{2024-02-29}', '{2024-02-29 12:34:56.5+00}', '{sad,"very happy"}', ARRAY['{"a": 1}'::jsonb]
);
INSERT INTO typed (id) VALUES (2), (3), (4), (5), (6);
UPDATE typed SET
    c_boolean = false, c_smallint = -32768, c_integer = -2147483648, c_bigint = -9223372036854775808, c_oid = 0,
    c_real = '1e-45', c_double = '5e-324', c_numeric = '-0.000000000000000000000000000001', c_decimal = 0,
    c_money = '-92233720368547758.08', c_text = '', c_varchar = 'NULL', c_char = '', c_bytea = '', c_json = 'null',
    c_jsonb = 'null', c_date = '0001-01-01', c_time = '00:00', c_timestamp = '1969-12-31 23:59:59.999999',
    c_timestamptz = '1970-01-01 00:00+00', c_interval = '0', c_int4range = 'empty', c_integers = '{}', c_texts = '{""}'
WHERE id = 3;
UPDATE typed SET
    c_smallint = 32767, c_integer = 2147483647, c_bigint = 9223372036854775807, c_oid = 4294967295,
    c_real = '3.4028235e38', c_double = '1.7976931348623157e308', c_numeric = '123456789012345678901234567890.1234567890',
    c_decimal = 999999999.999, c_money = '92233720368547758.07', c_text = E'"q" \\N \t\r\n\x01 é漢🦀', c_bytea = '\x00ff5c',
    c_jsonb = '"\u00e9\n"', c_date = '9999-12-31', c_time = '23:59:59.999999', c_timestamp = '9999-12-31 23:59:59.999999',
    c_interval = '-1 month +2 days -00:00:00.5', c_inet = '2001:db8::1/64', c_integers = '{1,NULL,3}',
    c_texts = ARRAY['a,b', '"', '\', 'NULL', NULL, '{ }']
WHERE id = 4;
UPDATE typed SET
    c_real = 'NaN', c_double = 'Infinity', c_numeric = 'NaN', c_date = 'infinity', c_time = '24:00',
    c_timestamp = 'infinity', c_timestamptz = 'infinity', c_integers = '{{1,2},{3,4}}', c_doubles = '{NaN,-Infinity}'
WHERE id = 5;
UPDATE typed SET
    c_real = '-Infinity', c_double = '-0', c_numeric = 'Infinity', c_date = '0044-03-15 BC', c_timestamp = '-infinity',
    c_timestamptz = '0044-03-15 12:00+00 BC', c_integers = '[0:1]={7,8}'
WHERE id = 6;

-- `body` is TOASTed.
CREATE TABLE keyed (region text, id integer, note text, body text, PRIMARY KEY (region, id));
ALTER TABLE keyed ALTER body SET STORAGE EXTERNAL;
INSERT INTO keyed VALUES ('eu', 1, 'first', repeat('x', 3000));
CREATE TABLE whole (LIKE keyed INCLUDING ALL);
ALTER TABLE whole REPLICA IDENTITY FULL;
INSERT INTO whole TABLE keyed;
