//! The check of type names from a record's header, before they become part of a statement.

/// The built-in types that a column can be created with, as `format_type` names them, without modifiers.
const BUILT_IN: &str = "bigint,bit,\"bit\",bit varying,boolean,box,bpchar,bytea,\"char\",character,character varying,cidr,\
    circle,date,daterange,datemultirange,double precision,inet,int4multirange,int4range,int8multirange,int8range,integer,\
    interval,json,jsonb,jsonpath,line,lseg,macaddr,macaddr8,money,name,nummultirange,numeric,numrange,oid,path,pg_lsn,point,\
    polygon,real,smallint,text,time with time zone,time without time zone,timestamp with time zone,\
    timestamp without time zone,tsmultirange,tsquery,tsrange,tstzmultirange,tstzrange,tsvector,uuid,xml";

/// The words that can follow `interval`.
const INTERVAL_FIELDS: [&str; 7] = ["year", "month", "day", "hour", "minute", "second", "to"];

/// Returns `name` if it is a built-in type or an array of one. Any other type is stored as `text` or `text[]`.
pub(super) fn checked_type(name: &str) -> &str {
    match name.strip_suffix("[]") {
        _ if is_built_in(name) => name,
        Some(element) if is_built_in(element) => name,
        Some(_) => "text[]",
        None => "text",
    }
}

fn is_built_in(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<i32>().is_ok();
    let bare = match name.split_once('(').map(|(start, rest)| (start, rest.split_once(')'))) {
        None => name.to_owned(),
        Some((start, Some((modifiers, end)))) if modifiers.split(',').all(is_number) => format!("{start}{end}"),
        Some(_) => return false,
    };
    match bare.strip_prefix("interval ") {
        Some(fields) => fields.split(' ').all(|field| INTERVAL_FIELDS.contains(&field)),
        None => BUILT_IN.split(',').any(|known| known == bare),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_built_in_types_pass() {
        for name in ["numeric(10,-2)[]", "timestamp(3) with time zone", "interval day to second(2)", "\"char\""] {
            assert_eq!(checked_type(name), name);
        }
        for name in
            ["", "serial", "integer); DROP TABLE t; --", "numeric(1) DEFAULT f(2)", "numeric(f())", "text, x text"]
        {
            assert_eq!(checked_type(name), "text");
        }
        assert_eq!(checked_type("mood[]"), "text[]");
    }
}
