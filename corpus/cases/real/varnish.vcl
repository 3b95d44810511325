vcl 4.1;

backend shop { .host = "127.0.0.1"; .port = "8002"; }

sub vcl_backend_response {
    if (bereq.url == "/basket") {
        set beresp.ttl = 0s;
        set beresp.grace = 0s;
        return (deliver);
    }
}
