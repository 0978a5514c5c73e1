<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>io.github.lockring</groupId>
    <artifactId>lockring-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>lockring-junit</artifactId>
  <name>lockring-junit</name>
  <description>A real lockring node for tests with JUnit</description>

  <dependencies>
    <dependency>
      <groupId>io.github.lockring</groupId>
      <artifactId>lockring-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId>
      <artifactId>junit-jupiter-api</artifactId>
      <version>${junit.version}</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
