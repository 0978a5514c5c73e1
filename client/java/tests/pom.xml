<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>io.github.lockring</groupId>
    <artifactId>lockring-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>lockring-tests</artifactId>
  <description>The tests of the other modules, and the adapter for tests/scenarios</description>

  <dependencies>
    <dependency>
      <groupId>io.github.lockring</groupId>
      <artifactId>lockring-junit</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>io.github.lockring</groupId>
      <artifactId>lockring-shedlock</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter</artifactId>
      <version>${junit.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.springframework</groupId>
      <artifactId>spring-context</artifactId>
      <version>7.1.1</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>net.javacrumbs.shedlock</groupId>
      <artifactId>shedlock-spring</artifactId>
      <version>${shedlock.version}</version>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <properties>
    <maven.install.skip>true</maven.install.skip>
    <maven.deploy.skip>true</maven.deploy.skip>
    <!-- With one or two processors, futures would not use the common pool. -->
    <argLine>
      -Djava.util.concurrent.ForkJoinPool.common.parallelism=2
      -Djunit.jupiter.execution.timeout.default=3m
      -XX:TieredStopAtLevel=1
    </argLine>
  </properties>

  <build>
    <plugins>
      <!-- The class path of the adapter is target/dependency. -->
      <plugin>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.11.0</version>
        <configuration>
          <includeScope>runtime</includeScope>
          <silent>true</silent>
          <stripVersion>true</stripVersion>
          <overWriteReleases>true</overWriteReleases>
        </configuration>
        <executions>
          <execution>
            <phase>package</phase>
            <goals>
              <goal>copy-dependencies</goal>
            </goals>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>
</project>
