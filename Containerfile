# An image of the portable build. Run scripts/build-portable.sh first; see docs/install.md.
FROM debian:13-slim
ADD dist/kvtop-*-linux-x86_64.tar.gz /opt/
RUN ln -s /opt/kvtop-portable/kvtop /opt/kvtop-portable/raft_server /opt/kvtop-portable/*_stress_test /usr/local/bin/
ENV LANG=C.UTF-8
CMD ["kvtop"]
