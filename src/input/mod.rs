//! Reads files as people save them. `headwater import` and the file tail source share this layer.
