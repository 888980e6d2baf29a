# Varnish in front of a node; docs/how-to/services/http.md explains it.
#
#   varnishd -f $PWD/varnish.vcl -a :8080 -a purges=127.0.0.1:8081
#
# Whoever reaches the address `purges` can empty the cache, so keep it private.
vcl 4.1;

import std;

backend node {
    .host = "127.0.0.1:8400";
}

sub vcl_recv {
    if (local.socket == "purges") {
        if (req.method != "PURGE") {
            return (synth(405));
        }
        if (req.http.Surrogate-Key !~ "^[\w.~%:=-]+$") {
            return (synth(400, "Send one Surrogate-Key"));
        }
        if (std.ban("obj.http.Surrogate-Key ~ (^|\s)\Q" + req.http.Surrogate-Key + "\E(\s|$)")) {
            return (synth(200));
        }
        return (synth(500, std.ban_error()));
    }
}

sub vcl_backend_response {
    # By default, Varnish serves an answer for ten seconds longer than it may.
    set beresp.grace = 0s;
    # It would also keep pages that say nothing about caches, such as /readyz, for two minutes.
    if (!beresp.http.Cache-Control) {
        set beresp.uncacheable = true;
    }
}
