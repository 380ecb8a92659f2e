"""
The words that begin a statement, and those that can precede a parenthesis in a query that only reads.

`statements` uses the latter to tell whether `word(...)` in a query is harmless. It takes any other word for a stored
function, which may write. If a harmless word is missing here, a query may be treated as a write and refused
unnecessarily. That is the safer mistake, because a write that is taken for a read could be lost.
"""

from __future__ import annotations

from typing import Final

__all__ = ["KEYWORDS", "MARIADB_FUNCTIONS", "POSTGRESQL_FUNCTIONS", "QUERY_STARTS", "ROW_CHANGES"]


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


QUERY_STARTS: Final = frozenset({"select", "with", "values", "table", "("})
"""The first tokens of queries."""

ROW_CHANGES: Final = frozenset({"insert", "update", "delete", "merge", "replace"})
"""The first tokens of the statements that change rows."""

KEYWORDS: Final = _words("""
    against all and any array as bernoulli between binary both by case columns conflict cube distinct distinctrow div do
    else escape except exists filter first for from group grouping groups having ilike in index intersect interval join
    key lateral leading like limit materialized next not of offset on only operator or over overlaps partition passing
    placing range regexp repeatable returning rlike rollup row rows select set sets some sql_calc_found_rows
    sql_no_cache straight_join symmetric system then to trailing union using values variadic varying when where xor zone
""")
"""The keywords that can precede a parenthesis without being a call, as in `IN (1, 2)`."""

_COMMON: Final = _words("""
    abs acos ascii asin atan atan2 avg bit bit_and bit_length bit_or bit_xor cast ceil ceiling char char_length
    character character_length chr coalesce concat concat_ws convert cos cot count crc32 cume_dist current_time
    current_timestamp date dec decimal degrees dense_rank exp extract first_value float floor format greatest json_array
    json_arrayagg json_exists json_object json_objectagg json_query json_table json_value lag last_value lead least left
    length ln localtime localtimestamp log log10 lower lpad ltrim max md5 min mod nchar now nth_value ntile nullif
    numeric octet_length percent_rank percentile_cont percentile_disc pi point polygon position pow power radians rank
    regexp_instr regexp_replace regexp_substr repeat replace reverse right round row_number rpad rtrim sign sin sqrt
    st_area st_asbinary st_asgeojson st_astext st_buffer st_centroid st_contains st_crosses st_difference st_disjoint
    st_distance st_envelope st_equals st_geomfromgeojson st_geomfromtext st_geomfromwkb st_intersection st_intersects
    st_length st_overlaps st_srid st_touches st_union st_within st_x st_y stddev stddev_pop stddev_samp substr substring
    sum tan time timestamp to_char trim upper var_pop var_samp varchar variance version
""")
"""The types and functions without side effects that PostgreSQL and MariaDB share."""

POSTGRESQL_FUNCTIONS: Final = _COMMON | _words("""
    age any_value array_agg array_append array_cat array_dims array_fill array_length array_lower array_ndims
    array_position array_positions array_prepend array_remove array_replace array_to_json array_to_string array_upper
    bool bool_and bool_or box btrim cardinality cbrt circle clock_timestamp col_description convert_from convert_to corr
    covar_pop covar_samp current_database current_schema current_schemas current_setting currval date_add date_bin
    date_part date_subtract date_trunc daterange decode digest encode enum_range every factorial float4 float8
    format_type gcd gen_random_uuid generate_series generate_subscripts get_bit get_byte has_column_privilege
    has_database_privilege has_schema_privilege has_table_privilege hashtext hashtextextended host inet inet_client_addr
    inet_server_addr inet_server_port initcap int2 int4 int4range int8 int8range isempty isfinite json json_agg
    json_array_elements json_array_elements_text json_array_length json_build_array json_build_object json_each
    json_each_text json_extract_path json_extract_path_text json_object_agg json_object_keys json_populate_record
    json_populate_recordset json_strip_nulls json_to_record json_to_recordset json_typeof jsonb_agg jsonb_array_elements
    jsonb_array_elements_text jsonb_array_length jsonb_build_array jsonb_build_object jsonb_contains jsonb_each
    jsonb_each_text jsonb_exists jsonb_exists_all jsonb_exists_any jsonb_extract_path jsonb_extract_path_text
    jsonb_insert jsonb_object jsonb_object_agg jsonb_object_keys jsonb_path_exists jsonb_path_match jsonb_path_query
    jsonb_path_query_array jsonb_path_query_first jsonb_populate_record jsonb_populate_recordset jsonb_pretty jsonb_set
    jsonb_strip_nulls jsonb_to_record jsonb_to_recordset jsonb_typeof justify_days justify_hours justify_interval
    lastval lcm levenshtein lower_inc lower_inf make_date make_interval make_time make_timestamp make_timestamptz
    masklen mode network normalize num_nonnulls num_nulls numrange obj_description overlay pg_backend_pid
    pg_blocking_pids pg_collation_is_visible pg_column_size pg_current_wal_lsn pg_database_size pg_get_constraintdef
    pg_get_expr pg_get_indexdef pg_get_serial_sequence pg_get_userbyid pg_get_viewdef pg_has_role pg_indexes_size
    pg_is_in_recovery pg_last_wal_replay_lsn pg_last_xact_replay_timestamp pg_relation_size pg_size_pretty pg_sleep
    pg_table_is_visible pg_table_size pg_total_relation_size pg_type_is_visible pg_typeof phraseto_tsquery
    plainto_tsquery quote_ident quote_literal quote_nullable random range_agg range_merge regexp_count regexp_like
    regexp_match regexp_matches regexp_split_to_array regexp_split_to_table regr_avgx regr_avgy regr_count
    regr_intercept regr_r2 regr_slope regr_sxx regr_sxy regr_syy row_to_json scale setweight sha224 sha256 sha384 sha512
    similarity split_part st_asewkb st_asewkt st_coveredby st_covers st_distancesphere st_dwithin st_geomfromewkb
    st_geomfromewkt st_makeenvelope st_makepoint st_setsrid st_transform starts_with statement_timestamp
    strict_word_similarity string_agg string_to_array string_to_table strpos text timeofday timestamptz timezone to_date
    to_hex to_json to_jsonb to_number to_regclass to_regtype to_timestamp to_tsquery to_tsvector transaction_timestamp
    translate trunc ts_headline ts_rank ts_rank_cd tsrange tstzrange unaccent unnest upper_inc upper_inf
    uuid_generate_v4 uuidv4 uuidv7 websearch_to_tsquery width_bucket word_similarity xmlagg xmlattributes xmlconcat
    xmlelement xmlexists xmlforest xmlparse xmlserialize xmltable xpath
""")
"""Types and functions without side effects, including some from popular extensions."""

MARIADB_FUNCTIONS: Final = _COMMON | _words("""
    adddate addtime aes_decrypt aes_encrypt any_value bin bin_to_uuid bit_count charset collation connection_id conv
    convert_tz curdate current_date current_role current_user curtime database date_add date_format date_sub datediff
    datetime day dayname dayofmonth dayofweek dayofyear default double elt field find_in_set found_rows from_base64
    from_days from_unixtime group_concat hex hour if ifnull inet6_aton inet6_ntoa inet_aton inet_ntoa insert instr int
    is_free_lock is_used_lock is_uuid isnull json_array_append json_array_insert json_compact json_contains
    json_contains_path json_depth json_equals json_extract json_insert json_keys json_length json_merge json_merge_patch
    json_merge_preserve json_overlaps json_pretty json_quote json_remove json_replace json_schema_valid json_search
    json_set json_type json_unquote json_valid last_day last_insert_id lastval lcase locate log2 makedate maketime match
    median microsecond mid minute month monthname nvl nvl2 oct ord period_add period_diff quarter quote rand regexp_like
    row_count schema sec_to_time second session_user sha sha1 sha2 sleep soundex space st_distance_sphere std
    str_to_date strcmp subdate substring_index subtime sysdate time_format time_to_sec timediff timestampadd
    timestampdiff to_base64 to_days to_seconds truncate ucase unhex unix_timestamp user utc_date utc_time utc_timestamp
    uuid uuid_short uuid_to_bin week weekday weekofyear year yearweek
""")
