FROM dray-test/web:1
ENV GREETING=hello
