/* Resolves a name with the C library and prints its IPv4 addresses. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int count, char **words) {
  struct addrinfo hints = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM}, *found = 0;
  int code = getaddrinfo(count > 1 ? words[1] : "", 0, &hints, &found);
  if (code) {
    fprintf(stderr, "%s\n", gai_strerror(code));
    return 1;
  }
  for (; found; found = found->ai_next) {
    char text[INET_ADDRSTRLEN];
    struct sockaddr_in *address = (struct sockaddr_in *)found->ai_addr;
    puts(inet_ntop(AF_INET, &address->sin_addr, text, sizeof text));
  }
  return 0;
}
