# Arguments are passed to the JVM.
home=/usr/share/tomcat10
exec java -Xms512m -Xmx512m -XX:+UseG1GC "$@" -Dcatalina.home=$home -Dcatalina.base="$PWD" \
    -cp $home/bin/bootstrap.jar:$home/bin/tomcat-juli.jar \
    org.apache.catalina.startup.Bootstrap -config "$PWD/server.xml" start
