<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>io.github.lockring</groupId>
    <artifactId>lockring-parent</artifactId>
    <version>0.1.0</version>
  </parent>
  <artifactId>lockring-shedlock</artifactId>
  <name>lockring-shedlock</name>
  <description>A lock provider for ShedLock</description>

  <dependencies>
    <dependency>
      <groupId>io.github.lockring</groupId>
      <artifactId>lockring-client</artifactId>
      <version>${project.version}</version>
    </dependency>
    <!-- The application chooses the version, which must match its other ShedLock modules. -->
    <dependency>
      <groupId>net.javacrumbs.shedlock</groupId>
      <artifactId>shedlock-core</artifactId>
      <version>${shedlock.version}</version>
      <scope>provided</scope>
    </dependency>
    <!-- The compiler needs this to read the module of ShedLock. -->
    <dependency>
      <groupId>org.jspecify</groupId>
      <artifactId>jspecify</artifactId>
      <version>1.0.1</version>
      <scope>provided</scope>
    </dependency>
  </dependencies>
</project>
